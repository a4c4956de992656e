//! `federation create`: creates keys, certificates, tokens and settings of a new federation, with
//! encryption and access control enabled.

use std::collections::HashMap;
use std::path::Path;
use std::process::ExitCode;

use causeway_certs::tls_command::{CaOptions, CertOptions, Kind, TlsError, create_ca, create_cert};
use causeway_config::plan::sockaddr::is_private;
use causeway_gateway::Access;
use causeway_proto::access::ANONYMOUS_SECRET;
use serde_json::{Value, json};

use super::directory::{Datacenter, Secrets, TokenSpec, Tokens, is_plain, public_addresses};
use super::{FederationError, company_ca, write};
use crate::args::{Command, Input, Rest, fail, flag, print_out};

/// File of the authority.
const CA: &str = "consul-agent-ca.pem";
const CA_KEY: &str = "consul-agent-ca-key.pem";
/// The rules with which DNS answers for all services and nodes.
const DNS_RULES: &str =
    r#"service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }"#;

/// `federation create`.
pub static CREATE: Command = Command {
    name: "federation create",
    operands: "NAME=ADDRESS[,ADDRESS...]...",
    rest: Rest::Flags,
    about: "Create keys, certificates, tokens and configuration for a new federation",
    more: "NAME is a datacenter, ADDRESS one of its servers and gateways, with :PORT if its \
           gateway does not use 443. One datacenter needs an\naddress that the others reach: a \
           public one, or one with port forwarding. The others may name private addresses; they \
           connect\noutwards. It writes a directory NAME for each datacenter, and prints the line that sets \
           up each server with it. On a server,\n`. NAME/env` sets the address, certificate and token for \
           the command line. NAME/agent is for machines without a server.\nThe first datacenter is the \
           primary:\nits token (NAME/token) has all permissions everywhere; the other tokens have \
           them in their own datacenter only. Its gateways have the\nCA key, with which they \
           renew certificates and admit datacenters. Above 20 datacenters, all others dial only \
           two hubs: the first two\nthat have -public, a host name or a public address, or else \
           the first two of the list.",
    flags: &[
        flag(
            "dir",
            "path",
            "Parent directory of the generated directories on the machines, for the systemd unit \
             and `env`. Default: /etc/causeway for the unit; `env` finds its own directory.",
        ),
        flag(
            "public",
            "name=address",
            "Address at which the other datacenters reach all gateways of a datacenter: a load \
             balancer, port forwarding, or wss://host/path at a reverse proxy. Commas separate \
             several; repeatable.",
        ),
        flag(
            "dial-out",
            "",
            "Datacenters that have only private addresses and no -public accept no connections, \
             and nobody dials them.",
        ),
        flag(
            "publish-dns",
            "",
            "Let the anonymous token read all services and nodes, so that DNS answers for them.",
        ),
        flag(
            "standby",
            "name",
            "Give this datacenter the CA key and the secrets of tokens, too, so that it can \
             replace the first one; repeatable. It can then make certificates for all datacenters.",
        ),
        flag(
            "ca",
            "path",
            "PEM file with your company's intermediate CA, in place of a new CA. It must issue \
             for this federation alone. The CAs above it are not trusted.",
        ),
        flag("ca-key", "path", "PEM file with the private key of -ca."),
        flag(
            "offline-ca",
            "",
            "Give no gateway the CA key. Certificates then expire after a year unless you replace \
             them.",
        ),
    ],
    http: false,
    run: |input| match created(input) {
        Ok(text) => {
            print_out(&text);
            Ok(ExitCode::SUCCESS)
        }
        Err(e) => fail(&e.to_string()),
    },
};

/// The datacenters that all others dial, or `None` if all dial each other. Links to configured peers
/// never close, so a large federation names only two, and gossip announces the rest.
fn hubs(datacenters: &[Datacenter]) -> Option<Vec<&Datacenter>> {
    const MAX_FULL_MESH: usize = 20;
    const HUBS: usize = 2;

    if datacenters.len() <= MAX_FULL_MESH {
        return None;
    }
    let is_any_public = datacenters.iter().any(Datacenter::has_public_address);
    let candidates = datacenters
        .iter()
        .filter(|datacenter| !is_any_public || datacenter.has_public_address());
    Some(candidates.take(HUBS).collect())
}

/// Tells the operator of a large federation which datacenters are its hubs.
fn describe_hubs(datacenters: &[Datacenter]) -> Option<String> {
    let hubs = hubs(datacenters)?;
    let names = Vec::from_iter(hubs.iter().map(|hub| hub.name.as_str()));
    let mut text = format!(
        "==> All other datacenters dial {}. To choose other hubs, list them first and give each a \
         -public address\n",
        names.join(" and ")
    );
    let primary = datacenters.first()?.name.as_str();
    if !names.contains(&primary) {
        text.push_str(&format!(
            "==> Warning: {primary} is the primary because it is listed first, but it is no hub. \
             All datacenters replicate from it, so list a hub first\n"
        ));
    }
    Some(text)
}

/// Names what this layout does not survive, each with its remedy.
fn describe_single_points(datacenters: &[Datacenter]) -> String {
    let names = |is_it: fn(&Datacenter) -> bool| {
        Vec::from_iter(
            datacenters
                .iter()
                .filter(|dc| is_it(dc))
                .map(|dc| dc.name.as_str()),
        )
    };
    let mut points = Vec::new();
    if let ([hub], 3..) = (
        &names(Datacenter::has_public_address)[..],
        datacenters.len(),
    ) {
        points.push(format!(
            "only {hub} has a public address. Without it, datacenters that cannot dial each \
             other's private addresses are cut off. Give a second one an address with -public"
        ));
    }
    if let ([holder], 2..) = (&names(|dc| dc.authority)[..], datacenters.len()) {
        points.push(format!(
            "only {holder} has the CA key. Without it, no certificate is renewed. Name a second \
             datacenter with -standby"
        ));
    }
    let small = names(|dc| dc.machines.len() < 3).join(", ");
    if !small.is_empty() {
        points.push(format!(
            "every server of {small}. A datacenter needs three servers to survive the loss of \
             one, so list three addresses"
        ));
    }
    let lines = points
        .iter()
        .flat_map(|point| ["==> Single point of failure: ", point.as_str(), "\n"]);
    lines.collect()
}

/// Makes each datacenter dial the others or the [`hubs`], and the first one the primary. It also
/// gets the authority's key, unless that is `offline`.
fn federate(datacenters: &mut [Datacenter], offline: bool) {
    let dialled = hubs(datacenters).unwrap_or_else(|| datacenters.iter().collect());
    let listening = dialled.iter().filter(|dc| dc.listen.is_some());
    let dialled = Vec::from_iter(listening.map(|dc| (dc.name.clone(), dc.gateways())));
    let primary = datacenters
        .first()
        .map(|datacenter| datacenter.name.clone())
        .unwrap_or_default();
    for (at, datacenter) in datacenters.iter_mut().enumerate() {
        let others = dialled.iter().filter(|(name, _)| *name != datacenter.name);
        datacenter.peers = others.flat_map(|(_, gateways)| gateways).cloned().collect();
        datacenter.access = Some(Access {
            primary: primary.clone(),
            default_policy: "deny".to_owned(),
        });
        datacenter.authority = at == 0 && !offline;
    }
}

/// Makes the datacenters without a public address dial out only.
fn stop_private_listeners(datacenters: &mut [Datacenter]) -> Result<(), String> {
    if !datacenters.iter().any(Datacenter::has_public_address) {
        return Err(
            "-dial-out leaves no datacenter to dial, because all have private addresses: add \
             -public for one that the others reach"
                .to_owned(),
        );
    }
    for datacenter in datacenters.iter_mut().filter(|dc| !dc.has_public_address()) {
        datacenter.listen = None;
    }
    Ok(())
}

/// Refuses a server that is listed twice: its datacenter would wait for a server that does not exist,
/// or dial itself. Different datacenters may have the same private address.
fn check_distinct_servers(datacenters: &[Datacenter]) -> Result<(), String> {
    let mut seen = HashMap::new();
    for Datacenter {
        name,
        machines,
        public,
        ..
    } in datacenters
    {
        for (host, port) in machines {
            let is_local = !public.is_empty() || host.parse().is_ok_and(is_private);
            let network = if is_local { Some(name) } else { None };
            let Some(other) = seen.insert((network, host.to_lowercase(), port), name) else {
                continue;
            };
            return Err(if other == name {
                format!("{name} lists the server {host} twice")
            } else {
                format!("{other} and {name} both list the server {host}")
            });
        }
    }
    Ok(())
}

/// Gives the authority's key to more datacenters.
fn add_standbys(
    datacenters: &mut [Datacenter],
    names: &[String],
    offline: bool,
) -> Result<(), String> {
    for name in names {
        if offline {
            return Err(
                "-standby gives a datacenter the CA key, and -offline-ca gives it to none: choose \
                 one"
                .to_owned(),
            );
        }
        let mut others = datacenters.iter_mut().skip(1);
        let standby = others.find(|datacenter| datacenter.name.eq_ignore_ascii_case(name));
        let standby = standby.ok_or_else(|| {
            format!("-standby {name:?}: name one of the datacenters after the first")
        })?;
        standby.authority = true;
    }
    Ok(())
}

/// Settings of the servers in each datacenter; those of the first one create all tokens.
fn servers(datacenters: &[Datacenter], secrets: &[Secrets], publishes_dns: bool) -> Vec<Value> {
    let mut all: Vec<Value> = datacenters
        .iter()
        .zip(secrets)
        .map(|(datacenter, own)| datacenter.config(own))
        .collect();
    if let (Some(first), Some(own)) = (
        all.first_mut(),
        secrets.first().and_then(|own| own.tokens.as_ref()),
    ) {
        first["acl"]["tokens"]["initial_management"] = json!(own.operators);
        first["acl"]["initial_tokens"] = initial_tokens(datacenters, secrets, publishes_dns);
    }

    // A holder of the CA key is trusted as much as the primary, so it gets the tokens' secrets, too.
    let holders = datacenters.iter().filter(|datacenter| datacenter.authority);
    let holders: Vec<&String> = holders.map(|datacenter| &datacenter.name).collect();
    for (config, datacenter) in all.iter_mut().zip(datacenters) {
        if holders.len() > 1 && datacenter.authority && datacenter.access.is_some() {
            config["acl"]["standby_datacenters"] = json!(holders);
        }
    }
    all
}

/// Setting with which the servers of the primary datacenter create all tokens except the first one
/// (`acl.initial_tokens`).
fn initial_tokens(datacenters: &[Datacenter], secrets: &[Secrets], publishes_dns: bool) -> Value {
    let mut all = Vec::new();
    for (at, (Datacenter { name, .. }, own)) in datacenters.iter().zip(secrets).enumerate() {
        // Operators of the primary datacenter use the first token.
        let specs = own
            .tokens
            .iter()
            .flat_map(|own| own.specs(name))
            .skip(usize::from(at == 0));
        all.extend(specs.map(|token| {
            let TokenSpec {
                name,
                secret,
                rules,
                datacenters: valid_in,
            } = token;
            json!({ "name": name, "secret": secret, "rules": rules, "datacenters": valid_in })
        }));
    }
    if publishes_dns {
        all.push(json!({ "name": "dns", "secret": ANONYMOUS_SECRET, "rules": DNS_RULES }));
    }
    Value::Array(all)
}

/// The lines that set up the servers, with those of the primary first.
fn setup_lines(datacenters: &[Datacenter]) -> String {
    let mut text = "==> Set up the servers with these lines. For a trial, run `causeway agent -config-dir NAME` on each instead\n".to_owned();
    for Datacenter {
        name,
        machines,
        dir,
        ..
    } in datacenters
    {
        let flag = match dir.as_str() {
            "" => String::new(),
            dir => format!(" -dir {dir}"),
        };
        for (host, _) in machines {
            text += &format!("tar -c {name} | ssh {host} sudo causeway setup{flag} -\n");
        }
    }
    text
}

/// Writes the directories, and returns the instructions to print.
pub(crate) fn created(input: &Input) -> Result<String, FederationError> {
    let usage = |text: String| {
        FederationError::Usage(format!(
            "{text}\nUsage: causeway federation create dc1=10.1.0.1 dc2=10.2.0.1"
        ))
    };
    let mut datacenters: Vec<Datacenter> = input
        .operands
        .iter()
        .map(|text| Datacenter::parse(text))
        .collect::<Result<_, _>>()
        .map_err(usage)?;
    if datacenters.is_empty() {
        return Err(usage("name the datacenters".to_owned()));
    }

    if let Some(dir) = input.value("dir") {
        if !is_plain(dir) {
            return Err(FederationError::Usage(format!(
                "-dir {dir:?}: write an absolute path of letters, digits, ., _ and -"
            )));
        }
        datacenters
            .iter_mut()
            .for_each(|datacenter| datacenter.dir = format!("{}/", dir.trim_end_matches('/')));
    }
    for text in input.values("public") {
        let read = text
            .split_once('=')
            .and_then(|(name, address)| Some((name, public_addresses(address).ok()?)));
        let (name, all) = read.unwrap_or_default();
        match (
            datacenters
                .iter_mut()
                .find(|datacenter| datacenter.name.eq_ignore_ascii_case(name)),
            all.as_slice(),
        ) {
            (Some(datacenter), [_, ..]) => datacenter.public = all,
            _ => {
                return Err(usage(format!(
                    "-public {text:?}: write dc1=198.51.100.1 or dc1=wss://host/path, with the \
                     name of a datacenter"
                )));
            }
        }
    }

    datacenters
        .iter_mut()
        .for_each(Datacenter::listen_for_names);
    if input.bool("dial-out") {
        stop_private_listeners(&mut datacenters).map_err(usage)?;
    }
    let offline = input.bool("offline-ca");
    federate(&mut datacenters, offline);
    add_standbys(&mut datacenters, input.values("standby"), offline).map_err(usage)?;
    for (at, datacenter) in datacenters.iter().enumerate() {
        if datacenters[..at]
            .iter()
            .any(|other| other.name == datacenter.name)
        {
            return Err(usage(format!("{} is there twice", datacenter.name)));
        }
        if Path::new(&datacenter.name).exists() {
            return Err(usage(format!(
                "{} exists already, and may hold a federation's secrets: work in another directory",
                datacenter.name
            )));
        }
    }

    check_distinct_servers(&datacenters).map_err(usage)?;

    let addresses = datacenters
        .iter()
        .flat_map(|datacenter| &datacenter.machines)
        .flat_map(|(host, _)| host.parse())
        .collect();
    if let Some(company) = company_ca::named(input, ["ca", "ca-key"], "consul", addresses)
        .map_err(FederationError::Usage)?
    {
        if let Some(file) = [CA, CA_KEY]
            .into_iter()
            .find(|file| Path::new(file).exists())
        {
            return Err(FederationError::Usage(format!(
                "-ca would replace {file}: work in another directory"
            )));
        }
        write(Path::new(CA_KEY), company.key_pem())?;
        write(Path::new(CA), company.cert_pem())?;
    }
    let made = |e: TlsError| FederationError::Usage(e.to_string());
    match create_ca(Path::new("."), &CaOptions::default()) {
        // Reuses an existing authority.
        Ok(_) | Err(TlsError::Exists(_)) => {}
        Err(e) => return Err(made(e)),
    }
    let ca = causeway_certs::in_force::read_pem(CA).map_err(super::disk(Path::new(CA)))?;
    let ca_key =
        causeway_certs::in_force::read_pem(CA_KEY).map_err(super::disk(Path::new(CA_KEY)))?;
    let secrets = datacenters
        .iter()
        .map(|_| Secrets::new(Some(Tokens::new())))
        .collect::<Result<Vec<_>, _>>()?;

    for ((datacenter, own), config) in datacenters.iter().zip(&secrets).zip(servers(
        &datacenters,
        &secrets,
        input.bool("publish-dns"),
    )) {
        let dir = Path::new(&datacenter.name);
        write(&dir.join(datacenter.ca()), &ca)?;
        for kind in [Kind::Server, Kind::Gateway, Kind::Cli] {
            let ips = datacenter
                .machines
                .iter()
                .filter_map(|(host, _)| host.parse().ok())
                .collect();
            let options = CertOptions {
                datacenter: datacenter.name.clone(),
                ca: Some(Path::new("..").join(CA)),
                key: Some(Path::new("..").join(CA_KEY)),
                additional_ipaddresses: if kind == Kind::Server {
                    ips
                } else {
                    Vec::new()
                },
                ..CertOptions::new(kind)
            };
            create_cert(dir, &options).map_err(made)?;
        }
        if datacenter.authority {
            write(&dir.join(datacenter.ca_key()), &ca_key)?;
        }
        datacenter.write(dir, &ca, own, &config)?;
    }

    let names = Vec::from_iter(
        datacenters
            .iter()
            .map(|datacenter| datacenter.name.as_str()),
    );
    let mut text = format!(
        "==> Wrote a directory for each datacenter: {}\n",
        names.join(", ")
    );
    text.extend(describe_hubs(&datacenters));
    let first = &datacenters[0].name;
    let holders = datacenters.iter().filter(|datacenter| datacenter.authority);
    let holders = Vec::from_iter(holders.map(|datacenter| datacenter.name.as_str())).join(" and ");
    text.push_str(&if offline {
        format!(
            "==> No gateway has the CA key: certificates expire after a year, and nothing renews \
             them. Agents warn from 60 days before.\n==> {CA_KEY} makes certificates that all \
             datacenters accept: keep it safe\n"
        )
    } else {
        format!(
            "==> The gateways of {holders} have the CA key: they renew all certificates, and \
             admit datacenters (causeway federation token create)\n==> {CA_KEY} makes \
             certificates that all datacenters accept: store a copy securely, and remove it from \
             this machine\n"
        )
    });
    if datacenters.len() > 1 {
        text.push_str(&format!(
            "==> Keep {CA_KEY} and a copy of {first}/token outside all datacenters: you need them \
             if {first} is lost\n"
        ));
    }
    Ok(text + &describe_single_points(&datacenters) + &setup_lines(&datacenters))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_federation_dials_only_its_hubs() {
        for (count, public, expected) in [
            (20, &[5][..], Vec::from_iter(0..20)),
            (21, &[], vec![0, 1]),
            (21, &[0], vec![0]),
            (21, &[18, 19, 20], vec![18, 19]),
        ] {
            let host = |n: u8| format!("{}.0.0.{n}", if public.contains(&n) { 198 } else { 10 });
            let parse = |n| Datacenter::parse(&format!("dc{n}={}", host(n))).unwrap();
            let mut datacenters: Vec<Datacenter> = (0..count).map(parse).collect();
            federate(&mut datacenters, false);
            for (own, datacenter) in (0..).zip(&datacenters) {
                let others = expected.iter().filter(|n| **n != own);
                let peers = Vec::from_iter(others.map(|n| format!("{}:443", host(*n))));
                assert_eq!(datacenter.peers, peers, "dc{own} with {public:?}");
            }

            let text = describe_hubs(&datacenters);
            let is_warned = text.map(|text| text.contains("Warning: dc0 is the primary"));
            assert_eq!(is_warned, (count > 20).then_some(expected[0] != 0));
        }
    }

    #[test]
    fn a_datacenter_that_dials_out_is_neither_advertised_nor_dialled() {
        let mut all =
            ["dc1=198.51.100.1", "dc2=10.2.0.1"].map(|text| Datacenter::parse(text).unwrap());
        assert!(stop_private_listeners(&mut all[1..]).is_err());
        stop_private_listeners(&mut all).unwrap();
        federate(&mut all, false);

        let secrets = Secrets::new(None).unwrap();
        let settings = all.map(|datacenter| {
            let config = datacenter.config(&secrets);
            json!(["listen", "advertise", "peers"].map(|key| &config["gateway"][key]))
        });
        let hub = "198.51.100.1:443";
        let expected = [
            json!(["0.0.0.0:443", [hub], []]),
            json!(["none", null, [hub]]),
        ];
        assert_eq!(settings, expected);
    }

    #[test]
    fn single_points_of_failure_are_named() {
        let points = [
            "only a has a public",
            "only a has the CA key",
            "every server of",
        ];
        for (layout, standbys, expected) in [
            ("a=x b=10.2.0.1 c=10.3.0.1", 0, [true, true, true]),
            ("a=x b=10.2.0.1", 1, [false, false, true]),
            (
                "a=u,v,w b=x,y,z c=10.3.0.1,10.3.0.2",
                1,
                [false, false, true],
            ),
            ("a=u,v,w b=x,y,z", 0, [false, true, false]),
            ("a=u,v,w", 0, [false; 3]),
        ] {
            let mut all = Vec::from_iter(
                layout
                    .split(' ')
                    .map(|text| Datacenter::parse(text).unwrap()),
            );
            federate(&mut all, false);
            add_standbys(&mut all, &["b".to_owned()][..standbys], false).unwrap();
            let text = describe_single_points(&all);
            assert_eq!(
                points.map(|point| text.contains(point)),
                expected,
                "{layout}: {text}"
            );
        }
    }

    #[test]
    fn sites_are_read() {
        let parsed = |text: &str| {
            Datacenter::parse(text)
                .map(|datacenter| (datacenter.name.clone(), datacenter.gateways().join(" ")))
        };
        for (text, name, gateways) in [
            ("dc1=10.1.0.1", "dc1", "10.1.0.1:443"),
            (
                "DC1=10.1.0.1:8443,::1,[::1]:9",
                "dc1",
                "10.1.0.1:8443 [::1]:443 [::1]:9",
            ),
            (
                "a=gw.example.net,b.example.net:1",
                "a",
                "gw.example.net:443 b.example.net:1",
            ),
        ] {
            assert_eq!(parsed(text), Ok((name.to_owned(), gateways.to_owned())));
        }
        for bad in [
            "",
            "dc1",
            "dc1=",
            "=10.1.0.1",
            "../x=10.1.0.1",
            "dc1=10.1.0.1:x",
            "dc1=a b",
            "dc1=10.1.0.1,",
        ] {
            assert!(parsed(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn only_a_named_standby_gets_the_key() {
        let holders = |names: &[&str], offline| {
            let mut all = ["dc1=10.1.0.1", "dc2=10.2.0.1", "dc3=10.3.0.1"]
                .map(|text| Datacenter::parse(text).unwrap());
            federate(&mut all, offline);
            let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
            add_standbys(&mut all, &names, offline).ok()?;
            Some(all.map(|datacenter| datacenter.authority))
        };
        assert_eq!(holders(&[], false), Some([true, false, false]));
        assert_eq!(holders(&["DC3"], false), Some([true, false, true]));
        for (name, offline) in [("dc1", false), ("dc9", false), ("dc2", true)] {
            assert_eq!(holders(&[name], offline), None, "{name}");
        }
    }

    #[test]
    fn the_unit_leaves_data_where_the_operator_put_it() {
        for (dir, has_custom_data_dir, is_linked) in [
            ("", false, true),
            ("/etc/causeway/", false, true),
            ("/etc/causeway/", true, false),
            ("/srv/causeway/", false, false),
        ] {
            let datacenter = Datacenter {
                dir: dir.to_owned(),
                data_dir: has_custom_data_dir.then(|| "/srv/$data".to_owned()),
                ..Datacenter::standalone("dc1")
            };
            let unit = datacenter.unit().unwrap();
            assert_eq!(unit.contains("ln -s"), is_linked, "{unit}");
            let names_it = datacenter
                .env()
                .contains(r#"export CAUSEWAY_DATA_DIR="/srv/\$data""#);
            assert_eq!(names_it, has_custom_data_dir);
        }
    }

    /// Agents start with the written settings, for one machine or several.
    #[test]
    fn settings_are_good_ones() {
        let datacenters = [
            "dc1=10.1.0.1,10.1.0.2,10.1.0.3",
            "dc2=gw2.example.net",
            "dc3=127.0.0.7:8443",
        ];
        let mut datacenters = datacenters.map(|text| Datacenter::parse(text).unwrap());
        federate(&mut datacenters, false);
        let secrets = datacenters
            .each_ref()
            .map(|_| Secrets::new(Some(Tokens::new())).unwrap());
        let servers = servers(&datacenters, &secrets, true);
        for ((datacenter, own), server) in datacenters.iter().zip(&secrets).zip(&servers) {
            for config in [server.clone(), datacenter.agent(own)] {
                let mut settings = causeway_config::options::Settings::default();
                settings
                    .read_text("x.json", &config.to_string(), false)
                    .unwrap();
                let address = &causeway_config::options::table::ADVERTISE_ADDR;
                settings.set_flag(address, "10.1.0.1").unwrap();
                let plan = causeway_config::plan::plan(&settings)
                    .unwrap_or_else(|e| panic!("{e}: {config}"));
                assert!(
                    plan.verify_incoming_rpc
                        && plan.tls.is_some()
                        && plan.datacenter == datacenter.name
                );
            }
        }
        // Paths depend neither on the working directory nor on the location of the directory.
        let mut placed = [Datacenter {
            dir: "/etc/causeway/".to_owned(),
            ..Datacenter::parse("dc1=10.1.0.1").unwrap()
        }];
        federate(&mut placed, false);
        let [placed] = placed;
        let text = format!(
            "{}{}",
            placed.config(&secrets[0]),
            placed.agent(&secrets[0])
        );
        let paths = text
            .split('"')
            .filter(|text| text.ends_with(".pem") || text.ends_with("data"));
        assert!(
            paths.clone().count() >= 8
                && paths
                    .clone()
                    .all(|path| path.starts_with("{{ ConfigDir }}/")),
            "{text}"
        );
        assert!(
            placed
                .env()
                .contains("CONSUL_CACERT=\"/etc/causeway/dc1/consul-agent-ca.pem\"")
        );
        let unit = placed.unit().unwrap();
        assert!(
            unit.contains(
                "ExecStart=causeway agent -config-dir=/etc/causeway/dc1 \
                 -hcl=skip_leave_on_interrupt=true\n"
            ),
            "{unit}"
        );
        assert_eq!(
            datacenters[0].unit(),
            Some(unit.clone()),
            "where nobody says another place"
        );
        // Uses the shell's built-in `kill`; small machines lack the program.
        assert!(
            unit.contains("ExecReload=/bin/sh -c 'kill -HUP $MAINPID'\n"),
            "{unit}"
        );
        assert!(
            unit.contains("ReadWritePaths=/etc/causeway/dc1\n") && !unit.contains("dc1/dc1"),
            "{unit}"
        );
        // With a shared address, other datacenters dial only that.
        let mut behind =
            ["dc1=10.1.0.1,10.1.0.2", "dc2=10.2.0.1"].map(|text| Datacenter::parse(text).unwrap());
        behind[0].public = vec!["198.51.100.1:443".to_owned()];
        federate(&mut behind, false);
        let [one, two] = behind.map(|datacenter| datacenter.config(&secrets[0]));
        assert_eq!(
            (&one["gateway"]["advertise"], &two["gateway"]["peers"]),
            (&json!(["198.51.100.1:443"]), &json!(["198.51.100.1:443"]))
        );
        // Gateways that can renew certificates.
        let has_key = |server: &Value| server["gateway"]["ca_key_file"].is_string();
        assert_eq!(
            servers.iter().map(has_key).collect::<Vec<_>>(),
            [true, false, false]
        );
        let one = &servers[0];
        let three = &servers[2];
        // Only the first datacenter has all tokens; the others only their own.
        for (at, own) in secrets.iter().enumerate() {
            let own = own.tokens.as_ref().unwrap();
            for secret in [&own.operators, &own.agent, &own.replication] {
                let holders: Vec<bool> = servers
                    .iter()
                    .map(|server| server.to_string().contains(secret))
                    .collect();
                let own_file = at != 0 && *secret != own.operators;
                assert_eq!(
                    holders,
                    [true, at == 1 && own_file, at == 2 && own_file],
                    "{at}"
                );
            }
        }
        assert_eq!(
            (&one["bootstrap_expect"], &one["bind_addr"]),
            (&json!(3), &Value::Null)
        );
        assert_eq!(
            one["gateway"]["peers"],
            json!(["gw2.example.net:443", "127.0.0.7:8443"])
        );
        assert_eq!(
            (&three["bind_addr"], &three["gateway"]["listen"]),
            (&json!("127.0.0.7"), &json!("127.0.0.7:8443"))
        );
    }
}
