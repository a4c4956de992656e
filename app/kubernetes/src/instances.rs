//! Derives the instances that the catalog should hold from Services and their EndpointSlices.

use std::collections::{BTreeMap, BTreeSet};

use causeway_proto::name;

use crate::objects::{Endpoint, EndpointSlice, Key, Object, Service};

/// The beginning of the annotations, which are those of consul-k8s.
const PREFIX: &str = "consul.hashicorp.com/service-";
/// The label with which the chart marks the Services that lead to other datacenters.
const IMPORT_LABEL: &str = "causeway/import";
/// The label that names the Service of an EndpointSlice.
const SERVICE_LABEL: &str = "kubernetes.io/service-name";

/// The metadata that marks a node or an instance as written by the sync.
pub(crate) const SOURCE: (&str, &str) = ("external-source", "kubernetes");
/// The key of the metadata that names an instance's namespace.
const NAMESPACE_KEY: &str = "external-k8s-ns";
/// The service whose check reports the state of the sync itself.
pub(crate) const OWN_SERVICE: &str = "causeway-sync";

/// An instance of the catalog, with its only check.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Instance {
    pub(crate) name: String,
    pub(crate) address: String,
    pub(crate) port: i32,
    pub(crate) tags: Vec<String>,
    pub(crate) meta: BTreeMap<String, String>,
    pub(crate) weight: i32,
    pub(crate) status: String,
    pub(crate) output: String,
}

impl Instance {
    /// An instance of this service that is marked as written by the sync.
    pub(crate) fn of(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            meta: [(SOURCE.0.to_owned(), SOURCE.1.to_owned())].into(),
            weight: 1,
            ..Self::default()
        }
    }

    fn is_passing(&self) -> bool {
        self.status == "passing"
    }

    /// The name in lower case, and the namespace that uses it.
    fn name_and_namespace(&self) -> (String, &str) {
        let namespace = self.meta.get(NAMESPACE_KEY).map_or("", String::as_str);
        (self.name.to_ascii_lowercase(), namespace)
    }
}

/// The reason why the objects of a namespace are not known.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Gap {
    /// A list is missing or a watch is interrupted, but not for long yet.
    Pending,
    /// The namespace has not been watched for long, for this reason.
    Stale(String),
}

impl Gap {
    pub(crate) fn reason(&self) -> Option<&str> {
        match self {
            Self::Pending => None,
            Self::Stale(reason) => Some(reason),
        }
    }
}

/// The content that the catalog should have.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Desired {
    /// The instances, by ID.
    pub(crate) instances: BTreeMap<String, Instance>,
    /// A sentence for each marked Service or annotation that is left out.
    pub(crate) problems: Vec<String>,
    /// The namespaces that are not known. They keep their instances and their names.
    pub(crate) gaps: BTreeMap<String, Gap>,
    /// The marked Services with their names in the catalog in lower case, the oldest first.
    claims: Vec<(Key, String)>,
}

impl Desired {
    /// Gives each name to one namespace, so that another one cannot take its traffic. A namespace
    /// keeps a name while it has registered instances and a marked Service. Otherwise the name goes
    /// to the oldest Service.
    pub(crate) fn assign_names(&mut self, registered: &BTreeMap<String, Instance>) {
        let held = BTreeSet::from_iter(registered.values().map(Instance::name_and_namespace));
        let mut claims = Vec::from_iter(&self.claims);
        claims.sort_by_cached_key(|((namespace, _), name)| {
            !held.contains(&(name.clone(), namespace.as_str()))
        });

        let kept = registered
            .iter()
            .filter(|(_, it)| self.gaps.contains_key(it.name_and_namespace().1));
        self.instances
            .extend(kept.map(|(id, instance)| (id.clone(), instance.clone())));
        let mut owners: BTreeMap<&str, &str> = held
            .iter()
            .filter(|(_, namespace)| self.gaps.contains_key(*namespace))
            .map(|(name, namespace)| (name.as_str(), *namespace))
            .collect();
        for ((namespace, service), name) in claims {
            let owner = *owners.entry(name.as_str()).or_insert(namespace.as_str());
            if owner != namespace.as_str() {
                self.problems.push(format!(
                    "{namespace}/{service} is not synced: a Service in the namespace {owner} has \
                     the name {name:?}; choose another one with {PREFIX}name."
                ));
            }
        }
        self.instances.retain(|_, instance| {
            let (name, namespace) = instance.name_and_namespace();
            owners.get(name.as_str()).copied() == Some(namespace)
        });
    }
}

/// The port of a Service's instances.
enum PortChoice<'a> {
    Number(i32),
    /// The port of this name in each EndpointSlice, which may differ from pod to pod.
    Named(&'a str),
}

/// A Service that is marked for the sync.
struct Marked<'a> {
    /// The fields that all its instances share.
    template: Instance,
    port: PortChoice<'a>,
    /// The address family. A pod with two addresses is one instance, with its IPv4 address, which
    /// connections from other datacenters need.
    family: Option<&'a str>,
    /// The reasons why annotations have no effect.
    ignored: Vec<String>,
}

/// Computes the instances of all marked Services. The order of the objects does not matter.
pub(crate) fn desired<'a>(
    services: impl Iterator<Item = &'a Object<Service>>,
    slices: impl Iterator<Item = &'a Object<EndpointSlice>>,
) -> Desired {
    let mut desired = Desired::default();
    let marked = marked_services(services, &mut desired);

    let mut slices = Vec::from_iter(slices);
    slices.sort_by_key(|slice| &slice.metadata.name);
    for Object { metadata, body } in slices {
        let Some(service) = metadata.labels.get(SERVICE_LABEL) else {
            continue;
        };
        let Some(marked) = marked.get(&(metadata.namespace.clone(), service.clone())) else {
            continue;
        };
        for (address, instance) in instances_of(marked, body) {
            // The names of Services and namespaces have no dots, so IDs cannot collide.
            let id = format!("{service}.{}.{address}", metadata.namespace);
            // An endpoint is in two slices while it moves from one to the other.
            if !desired.instances.get(&id).is_some_and(Instance::is_passing) {
                desired.instances.insert(id, instance);
            }
        }
    }
    desired
}

/// Reads the annotations of all Services, and records their claims and problems.
fn marked_services<'a>(
    services: impl Iterator<Item = &'a Object<Service>>,
    desired: &mut Desired,
) -> BTreeMap<Key, Marked<'a>> {
    let mut services = Vec::from_iter(services);
    services.sort_by_key(|Object { metadata: own, .. }| {
        (&own.creation_timestamp, &own.namespace, &own.name)
    });

    let mut all = BTreeMap::new();
    for service in services {
        let (namespace, name) = (&service.metadata.namespace, &service.metadata.name);
        match read_annotations(service) {
            Ok(None) => {}
            Ok(Some(marked)) => {
                for reason in &marked.ignored {
                    let text = format!("An annotation of {namespace}/{name} is ignored: {reason}.");
                    desired.problems.push(text);
                }
                let key = (namespace.clone(), name.clone());
                let wanted = marked.template.name.to_ascii_lowercase();
                desired.claims.push((key.clone(), wanted));
                all.insert(key, marked);
            }
            Err(reason) => {
                let text = format!("{namespace}/{name} is not synced: {reason}.");
                desired.problems.push(text);
            }
        }
    }
    all
}

/// Reads the annotations of one Service; `None`: it is not marked. A mistake that leaves the name
/// and the port clear must not deregister a running service, so only that annotation is ignored.
fn read_annotations(service: &Object<Service>) -> Result<Option<Marked<'_>>, String> {
    let (metadata, spec) = (&service.metadata, &service.body.spec);
    let Some(mark) = metadata.annotations.get(&format!("{PREFIX}sync")) else {
        return Ok(None);
    };
    match causeway_util::boolean::parse(mark) {
        Some(true) => {}
        Some(false) => return Ok(None),
        None => return Err(format!("{PREFIX}sync must be \"true\" or \"false\"")),
    }
    if metadata.labels.contains_key(IMPORT_LABEL) {
        return Err("it is imported from another datacenter".to_owned());
    }
    if spec.kind == "ExternalName" {
        return Err("a Service of the type ExternalName has no endpoints".to_owned());
    }

    let mut template = Instance::of(&format!("{}-{}", metadata.name, metadata.namespace));
    template.tags.push("k8s".to_owned());
    let mut ignored = Vec::new();
    let first = spec.ports.first();
    let mut port = first.map_or(PortChoice::Number(0), |port| PortChoice::Named(&port.name));
    for (annotation, value) in &metadata.annotations {
        let Some(setting) = annotation.strip_prefix(PREFIX) else {
            continue;
        };
        let number = value.parse::<u16>().ok().filter(|number| *number > 0);
        match (setting, number) {
            ("sync", _) => {}
            ("name", _) => template.name = value.trim().to_owned(),
            ("tags", _) => template.tags.extend(split_tags(value)),
            ("weight", Some(weight)) => template.weight = weight.into(),
            ("weight", None) => ignored.push(format!("{annotation} must be from 1 to 65535")),
            ("port", Some(number)) => port = PortChoice::Number(number.into()),
            ("port", None) if spec.ports.iter().any(|port| port.name == *value) => {
                port = PortChoice::Named(value);
            }
            ("port", None) => {
                return Err(format!(
                    "{annotation} must be a port number, or the name of one of its ports"
                ));
            }
            _ => match setting.strip_prefix("meta-") {
                None => ignored.push(format!("{annotation} is not supported")),
                Some(key) if key.starts_with("external-") => {
                    ignored.push(format!("{annotation} names a key that the sync sets"));
                }
                Some(key) => drop(template.meta.insert(key.to_owned(), value.clone())),
            },
        }
    }

    let name = template.name.to_ascii_lowercase();
    if !name::is_dns(&name) || name.contains('.') || ["consul", OWN_SERVICE].contains(&&*name) {
        return Err(format!(
            "its name in the catalog must be a DNS label of up to 63 characters, other than \
             consul and {OWN_SERVICE}; set {PREFIX}name"
        ));
    }
    let namespace = metadata.namespace.clone();
    template.meta.insert(NAMESPACE_KEY.to_owned(), namespace);
    let family = spec
        .ip_families
        .iter()
        .map(String::as_str)
        .min_by_key(|family| *family != "IPv4");
    Ok(Some(Marked {
        template,
        port,
        family,
        ignored,
    }))
}

/// Splits at commas, except those after a backslash.
fn split_tags(text: &str) -> Vec<String> {
    let mut tags = Vec::new();
    let mut tag = String::new();
    for piece in text.split(',') {
        match piece.strip_suffix('\\') {
            Some(start) => tag += &format!("{start},"),
            None => tags.push((std::mem::take(&mut tag) + piece).trim().to_owned()),
        }
    }
    tags.push(tag);
    tags.retain(|tag| !tag.is_empty());
    tags
}

/// The instances in one EndpointSlice, with their addresses.
fn instances_of<'a>(marked: &Marked<'_>, slice: &'a EndpointSlice) -> Vec<(&'a str, Instance)> {
    let port = match marked.port {
        PortChoice::Number(number) => Some(number),
        PortChoice::Named(name) => {
            let port = slice.ports.iter().find(|port| port.name == name);
            port.and_then(|port| port.port)
        }
    };
    let has_family = marked.family.is_none_or(|own| own == slice.address_type);
    // Pods without the named port do not offer the service.
    let Some(port) = port.filter(|_| has_family && slice.address_type != "FQDN") else {
        return Vec::new();
    };

    let instance = |endpoint: &'a Endpoint| {
        // Kubernetes gives further addresses no meaning.
        let address = endpoint.addresses.first()?;
        let (status, output) = health(endpoint);
        let mut instance = Instance {
            address: address.clone(),
            port,
            status: status.to_owned(),
            output: output.to_owned(),
            ..marked.template.clone()
        };
        let pod = endpoint.target_ref.as_ref().map(|pod| &pod.name);
        for (key, value) in [
            ("external-k8s-ref-name", pod),
            ("external-k8s-node-name", endpoint.node_name.as_ref()),
        ] {
            let pair = value.map(|value| (key.to_owned(), value.clone()));
            instance.meta.extend(pair);
        }
        Some((address.as_str(), instance))
    };
    slice.endpoints.iter().filter_map(instance).collect()
}

/// The status and the output of an endpoint's check. `ready` alone would not do, because it is
/// always true for a Service with `publishNotReadyAddresses`.
fn health(endpoint: &Endpoint) -> (&'static str, &'static str) {
    let conditions = &endpoint.conditions;
    if conditions.terminating == Some(true) {
        ("critical", "The pod is terminating.")
    } else if conditions.ready == Some(false) || conditions.serving == Some(false) {
        ("critical", "The pod is not ready.")
    } else {
        ("passing", "The pod is ready.")
    }
}
