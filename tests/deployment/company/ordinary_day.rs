//! Some applications of the reference company always fail. `health -ignore-applications` passes
//! nevertheless, and fails for each fault of Causeway's own.

use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::SystemTime;

use causeway_testkit::company::{Company, Size};
use causeway_testkit::deployment::{Machine, printed};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use causeway_util::{clock, time};
use rustls::pki_types::PrivateKeyDer;
use serde_json::json;

use crate::verdict::await_finding;

const IGNORING: [&str; 2] = ["health", "-ignore-applications"];
const URL: &str = "wss://10.1.0.1:9443/causeway";

/// Waits until a command in dc1 exits with this code, and says these words.
fn expect(company: &Company, command: &[&str], code: i32, words: &str) -> String {
    let deployment = &company.deployment;
    let text = wait(
        &format!("{command:?} to exit with {code} and say {words:?}"),
        TEST_TIMEOUT,
        || {
            let output = deployment
                .agent("dc1")
                .cli_as(&deployment.token("dc1"), command);
            let text = printed(&output);
            if output.status.code() == Some(code) && text.contains(words) {
                Ok(text)
            } else {
                Err(text)
            }
        },
    );
    println!("{text}");
    text
}

fn expect_green(company: &Company) {
    expect(company, &IGNORING, 0, "(Causeway itself is healthy)");
}

/// Stands for the hub's reverse proxy while `work` runs. Its certificate ends in this many days.
fn with_certificate(host: &Machine, days: i64, work: impl FnOnce()) {
    let day = |offset: i64| {
        let seconds =
            (clock::unix_ms(SystemTime::now()) / 1000).saturating_add_signed(offset * 86_400);
        let [year, month, day, ..] = time::date_time(seconds);
        rcgen::date_time_ymd(year as i32, month as u8, day as u8)
    };
    let mut params = rcgen::CertificateParams::new(["10.1.0.1".to_owned()]).unwrap();
    (params.not_before, params.not_after) = (day(days - 90), day(days));
    let key = rcgen::KeyPair::generate().unwrap();
    let chain = vec![params.self_signed(&key).unwrap().der().clone()];
    let config = rustls::ServerConfig::builder_with_provider(causeway_certs::verify::provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(chain, PrivateKeyDer::Pkcs8(key.serialize_der().into()));
    let config = Arc::new(config.unwrap());

    let listener = host.within(|| TcpListener::bind("10.1.0.1:9443")).unwrap();
    let closer = listener.try_clone().unwrap();
    let server = std::thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::<TcpStream, _>::ok) {
            stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
            // The branch dials this address too, and refuses the certificate.
            let _ = rustls::ServerConnection::new(config.clone())
                .unwrap()
                .complete_io(&mut stream);
        }
    });
    // A reload repeats the check at once.
    host.signal("HUP");
    work();
    socket2::SockRef::from(&closer)
        .shutdown(std::net::Shutdown::Both)
        .unwrap();
    server.join().unwrap();
}

fn public_address(company: &Company) {
    let hub = company.deployment.server("dc1");
    let token = &company.deployment.token("dc1");
    hub.write_config("websocket.json", &json!({"gateway": {"advertise": [URL]}}));
    hub.signal("HUP");
    expect(
        company,
        &IGNORING,
        0,
        &format!("dc1 cannot check the certificate of {URL}"),
    );
    with_certificate(hub, 3, || {
        expect(
            company,
            &IGNORING,
            2,
            &format!("the certificate of {URL} expires soon"),
        );
    });
    with_certificate(hub, -1, || {
        expect(
            company,
            &IGNORING,
            2,
            &format!("the certificate of {URL} has expired"),
        );
        await_finding(hub, token, "address", "failure");
    });
    with_certificate(hub, 60, || expect_green(company));
    std::fs::remove_file(hub.config_dir.join("websocket.json")).unwrap();
    hub.signal("HUP");
}

fn no_way_to_the_standby(company: &Company) {
    const WORDS: &str = "dc3 reaches the standby dc2 only through dc1";
    let doctor =
        |is_expected: bool| {
            wait("the doctor's word on the standby", TEST_TIMEOUT, || {
                let text = printed(&company.deployment.server("dc1").cli(&[
                    "federation",
                    "doctor",
                    "dc1",
                ]));
                (text.contains("renewal") && text.contains(WORDS) == is_expected)
                    .then_some(())
                    .ok_or(text)
            });
        };
    let network = company.deployment.namespaces();
    doctor(false);
    network.filter("dc3", "ip daddr 198.51.100.5 drop");
    doctor(true);
    network.clear_filters("dc3");
    doctor(false);
}

fn lost_server(company: &Company) {
    let [first, second, third] = company.deployment.servers("dc1")[..] else {
        panic!("dc1 has three servers")
    };
    third.kill();
    expect(company, &IGNORING, 2, "the node dc1-server-3 is failing");
    wait("its removal", TEST_TIMEOUT, || {
        first.shell("causeway force-leave dc1-server-3")
    });
    expect(company, &IGNORING, 2, "dc1 has 2 of 3 servers");
    await_finding(
        first,
        &company.deployment.token("dc1"),
        "redundancy",
        "warning",
    );

    for server in [first, second] {
        server.edit_config("server.json", |it| it["bootstrap_expect"] = json!(2));
        let said = printed(&server.cli(&["reload"]));
        assert!(!said.contains("restart"), "{said}");
    }
    expect_green(company);

    first.write_config("later.json", &json!({"raft_snapshot_threshold": 999}));
    let said = printed(&first.cli(&["reload"]));
    assert!(
        said.contains("restart the agent to apply the changes of raft_snapshot_threshold"),
        "{said}"
    );

    second.kill();
    let text = printed(&first.cli(&IGNORING));
    assert!(!text.contains("Causeway itself is healthy"), "{text}");
    expect(company, &IGNORING, 2, "unavailable");
}

#[test]
#[ignore = "needs root"]
fn failing_applications_hide_no_fault_of_causeway() {
    let mut company = Company::start("ordinary-day", Size::at_scale(0.02), &|_| {});
    company.open_branch("dc3", &|_| {});
    company.catalog.lose_services();
    expect_green(&company);
    let text = expect(&company, &["health"], 2, "Applications:\n");
    assert!(text.contains("failing"), "{text}");

    public_address(&company);
    no_way_to_the_standby(&company);
    expect_green(&company);
    lost_server(&company);
}
