//! The services of a hub, and their changes.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::{Program, Size};
use crate::deployment::Deployment;
use crate::harness::pace_until;

const FIRST_PORT: usize = 20_000;

/// Writes the catalog of one datacenter. Its services are `s0`, `s1` and so on.
#[derive(Clone)]
pub struct Catalog {
    pub operator: Program,
    pub size: Size,
    datacenter: String,
    /// The number of changes so far.
    version: Arc<AtomicUsize>,
}

impl Catalog {
    /// A catalog that is filled already.
    pub fn of(deployment: &Deployment, datacenter: &str, size: Size) -> Self {
        Self {
            operator: Program::new(deployment.agent(datacenter), &deployment.token(datacenter)),
            size,
            datacenter: datacenter.to_owned(),
            version: Arc::default(),
        }
    }

    pub fn fill(deployment: &Deployment, datacenter: &str, size: Size) -> Self {
        let catalog = Self::of(deployment, datacenter, size);
        catalog.apply((0..size.nodes).map(|number| {
            let network = if datacenter == "dc1" {
                "192.0.2"
            } else {
                "198.18.0"
            };
            let address = format!("{network}.{}", number % 250 + 1);
            let meta = json!({"rack": format!("rack-{}", number / 20)});
            let node = json!({"Node": catalog.node(number), "Address": address, "Meta": meta});
            json!({"Node": {"Verb": "set", "Node": node}})
        }));
        catalog.apply((0..size.services).flat_map(|service| catalog.service(service, FIRST_PORT)));
        catalog
    }

    fn node(&self, number: usize) -> String {
        format!("{}-node-{}", self.datacenter, number % self.size.nodes)
    }

    /// The operations that register all instances of a service.
    fn service(&self, service: usize, port: usize) -> impl Iterator<Item = Value> {
        let count = if service == 0 {
            self.size.large
        } else {
            self.size.instances
        };
        (0..count).flat_map(move |number| self.instance(service, number, port, "passing"))
    }

    fn instance(&self, service: usize, number: usize, port: usize, status: &str) -> [Value; 2] {
        let node = self.node(service * self.size.instances + number);

        // Real IDs have a random part, which does not compress.
        let suffix = ((service << 20 | number) as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let id = format!("s{service}-{suffix:016x}");
        let meta = json!({"version": self.version.load(Relaxed).to_string()});
        let tags = ["production", "http"];
        let service = json!({"ID": id, "Service": format!("s{service}"), "Port": port, "Tags": tags, "Meta": meta});
        let output = format!(
            "HTTP GET http://{node}:{port}/health: 200 OK Output: up for {} s",
            suffix % 100_000
        );
        let check = json!({
            "Node": node, "CheckID": format!("service:{id}"), "Name": "HTTP health",
            "ServiceID": id, "Status": status, "Output": output,
        });
        [
            json!({"Service": {"Verb": "set", "Node": node, "Service": service}}),
            json!({"Check": {"Verb": "set", "Check": check}}),
        ]
    }

    fn apply(&self, operations: impl Iterator<Item = Value>) {
        let mut operations = operations.peekable();
        while operations.peek().is_some() {
            self.operator
                .write("/v1/txn", &operations.by_ref().take(64).collect());
        }
    }

    /// Moves `s1` to a new port, which DNS shows too, and returns that port.
    pub fn move_service(&self) -> u16 {
        let port = FIRST_PORT + 1 + self.version.fetch_add(1, Relaxed);
        self.apply(self.service(1, port));
        port.try_into().unwrap()
    }

    /// The services that [`Catalog::lose_services`] takes away.
    pub fn losable(&self) -> [usize; 2] {
        [1, 2].map(|back| self.size.services - back)
    }

    /// Lets all instances of one service fail, and removes all those of another.
    pub fn lose_services(&self) {
        let [failing, removed] = self.losable();
        for number in 0..self.size.instances {
            let [mut removal, _] = self.instance(removed, number, FIRST_PORT, "passing");
            removal["Service"]["Verb"] = "delete".into();
            let failure = self.instance(failing, number, FIRST_PORT, "critical");
            self.apply(failure.into_iter().chain([removal]));
        }
    }

    /// Reverts [`Catalog::lose_services`].
    pub fn restore_services(&self) {
        for service in self.losable() {
            self.apply(self.service(service, FIRST_PORT));
        }
    }

    /// Changes an instance each second, some of which fail for a moment, and lets a name come or go, until the result is dropped.
    pub fn keep_changing(&self) -> impl Drop + use<> {
        struct Background(Arc<AtomicBool>, Option<JoinHandle<()>>);
        impl Drop for Background {
            fn drop(&mut self) {
                self.0.store(true, Relaxed);
                if !std::thread::panicking() {
                    self.1.take().unwrap().join().unwrap();
                }
            }
        }

        let (catalog, stop) = (self.clone(), Arc::new(AtomicBool::new(false)));
        let is_stopped = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            while !is_stopped.load(Relaxed) {
                let next = Instant::now() + Duration::from_secs(1);
                let version = catalog.version.fetch_add(1, Relaxed);
                // The port of `s1` must stay where `move_service` has put it.
                let service = Some(version * 7 % catalog.size.services)
                    .filter(|number| *number != 1 && !catalog.losable().contains(number));
                let number = version % catalog.size.instances;
                let with =
                    |status| catalog.instance(service.unwrap_or(0), number, FIRST_PORT, status);
                if version.is_multiple_of(3) {
                    catalog.apply(with("critical").into_iter());
                    pace_until(next - Duration::from_millis(500));
                }
                let change = with("passing");
                let name = format!("job-{}", version / 2);
                let verb = ["set", "delete"][version % 2];
                let job = json!({"Verb": verb, "Node": catalog.node(0), "Service": {"ID": name, "Service": name}});
                catalog.apply(change.into_iter().chain([json!({"Service": job})]));
                pace_until(next);
            }
        });
        Background(stop, Some(thread))
    }
}
