//! The federation keeps its state and its credentials away from users' keys and lesser permissions.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime};

use causeway_certs::Role;
use causeway_certs::authority::Authority;
use causeway_certs::certificates::{Kind, Subject};
use causeway_certs::material::{Files, Material};
use causeway_certs::requests::KeyRequest;
use causeway_proto::channel::Channel;
use causeway_proto::federation::RenewRequest;
use causeway_proto::federation::directory_client::DirectoryClient;
use causeway_proto::kv::kv_client::KvClient;
use causeway_proto::kv::{ApplyRequest, GetRequest, ListRequest, Verb};
use causeway_proto::meta::Meta;
use causeway_proto::rejection::Reason;
use causeway_rpc::dial::Dialer;
use causeway_testkit::deployment::{Deployment, Machine, Options, printed, succeeded};
use causeway_testkit::harness::{Federation, Node, TEST_TIMEOUT, causeway, wait, wait_for_log};
use serde_json::{Value, json};

const IDENTITY: &str = "causeway/federation/identity";

/// The files of a certificate in a server's configuration directory.
pub(crate) fn files(server: &Machine, kind: &str) -> Files {
    let path = |suffix: &str| {
        server
            .config_dir
            .join(format!("{}-{kind}-consul-0{suffix}.pem", server.datacenter))
    };
    Files {
        ca: vec![server.config_dir.join("consul-agent-ca.pem")],
        cert: Some(path("")),
        key: Some(path("-key")),
    }
}

/// The CA as `federation create` left it.
pub(crate) fn first_authority(server: &Machine) -> Authority {
    let read = |name: &str| fs::read(server.home.join("created").join(name)).unwrap();
    Authority::from_pem(
        &read("consul-agent-ca.pem"),
        &read("consul-agent-ca-key.pem"),
    )
    .unwrap()
}

/// Writes a certificate and its key.
pub(crate) fn issue(
    authority: &Authority,
    kind: Kind,
    datacenter: &str,
    age: Duration,
    to: &Files,
) {
    let datacenter = datacenter.to_owned();
    let domain = "consul".to_owned();
    let subject = Subject {
        kind,
        datacenter,
        domain,
        node: None,
        additional_dns: Vec::new(),
        additional_ips: Vec::new(),
    };
    let issued = authority
        .issue(&subject, 365, SystemTime::now() - age)
        .unwrap();
    fs::write(to.cert.as_ref().unwrap(), issued.cert_pem).unwrap();
    fs::write(to.key.as_ref().unwrap(), issued.key_pem).unwrap();
}

/// Calls the RPC port of a server with this certificate.
pub(crate) fn call<T: Send>(
    server: &Machine,
    certificate: &Files,
    work: impl AsyncFnOnce(Channel) -> T + Send,
) -> T {
    let material = Material::load(certificate.clone(), "consul").unwrap();
    server.within(|| {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async {
            let dialer = Dialer::new(Some(material), &server.datacenter, "consul");
            work(dialer.channel(SocketAddr::from((server.address, 8300)), Role::Server)).await
        })
    })
}

/// The federation's entries in a snapshot of a server's datacenter: the type of the record, and its
/// data.
fn stored_state(server: &Machine) -> Vec<(String, Value)> {
    let decoded = server
        .shell("causeway snapshot save state.snap >&2; causeway snapshot decode state.snap")
        .unwrap();
    let records = decoded
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap());
    let is_state = |record: &Value| {
        record["Data"]["Key"]
            .as_str()
            .is_some_and(|key| key.starts_with("causeway/federation/"))
            && record["Type"] != "Tombstone"
    };
    records
        .filter(is_state)
        .map(|record| {
            (
                record["Type"].as_str().unwrap().to_owned(),
                record["Data"].clone(),
            )
        })
        .collect()
}

#[test]
fn certificates_need_the_permission_to_write_acls() {
    let deployment = Deployment::shared();
    let server = deployment.server("dc1");
    let operator = deployment
        .create_token(r#"operator = "write" acl = "read""#)
        .secret;

    for arguments in [
        "token create -renew -datacenter dc1",
        "token create -renew -datacenter dc2",
        "token create -gateway -datacenter dc1",
        "token create -renew -forgotten -datacenter dc9",
        "token create -datacenter dc9",
        "remove -undo dc3",
        "remove -undo -old-certificates dc3",
    ] {
        let arguments: Vec<&str> = std::iter::once("federation")
            .chain(arguments.split(' '))
            .collect();
        let refused =
            succeeded(&server.cli_as(&operator, &arguments)).expect_err(&arguments.join(" "));
        assert!(
            refused.contains("403") && refused.contains("'acl:write'"),
            "{arguments:?}: {refused}"
        );
    }
    wait_for_log(r#"needs acl = "write""#, || server.log());

    let administrator = deployment
        .create_token(r#"operator = "write" acl = "write""#)
        .secret;
    succeeded(&server.cli_as(
        &administrator,
        &[
            "federation",
            "token",
            "create",
            "-renew",
            "-forgotten",
            "dc2",
        ],
    ))
    .unwrap();
}

#[test]
fn operators_of_a_secondary_datacenter_with_the_ca_key_get_only_its_own_certificates() {
    let give_key = |machine: &Machine| {
        if machine.name == "dc2-server-1" {
            let key = machine
                .home
                .join("../dc1-server-1/created/consul-agent-ca-key.pem");
            machine.edit_config("server.json", |config| {
                config["gateway"]["ca_key_file"] = json!(key)
            });
        }
    };
    let deployment = Deployment::start_with(
        "secondary-ca",
        &Options {
            prepare: &give_key,
            ..Options::default()
        },
    );
    let server = deployment.server("dc2");
    let renew = |token: &str, datacenter| {
        succeeded(&server.cli_as(
            token,
            &["federation", "token", "create", "-renew", datacenter],
        ))
    };

    renew(&deployment.token("dc2"), "dc2").unwrap();
    let refused = renew(&deployment.token("dc2"), "dc1").unwrap_err();
    assert!(
        refused.contains("403") && refused.contains("in the primary datacenter dc1"),
        "{refused}"
    );
    renew(&deployment.token("dc1"), "dc1").unwrap();
}

#[test]
fn a_rotation_renews_the_certificates_of_members_and_no_other() {
    let deployment = Deployment::start("stolen-ca");
    let first = deployment.server("dc1");
    let third = deployment.server("dc3");
    let old = first_authority(first);
    let outsider = Files {
        cert: Some(first.home.join("x.pem")),
        key: Some(first.home.join("x-key.pem")),
        ..files(first, "server")
    };
    issue(&old, Kind::Server, "dc1", Duration::ZERO, &outsider);

    // A node waits for whoever has locked its key, so the rotation stops while both authorities are
    // trusted and the new one signs.
    let locked = fs::File::open(files(third, "server").key.unwrap()).unwrap();
    locked.lock().unwrap();
    wait("the rotation to reach the renewals", TEST_TIMEOUT, || {
        let output = printed(&first.cli(&["federation", "rotate", "authority", "-timeout=2s"]));
        if output.contains("dc1: 4 members have certificates of the new CA") {
            Ok(())
        } else {
            Err(output)
        }
    });

    let request = RenewRequest {
        certificate: Material::load(outsider.clone(), "consul")
            .unwrap()
            .certificate_der(),
        csr: KeyRequest::new(Some(
            &fs::read_to_string(outsider.key.as_ref().unwrap()).unwrap(),
        ))
        .unwrap()
        .csr,
        ..RenewRequest::default()
    };
    let refused = call(first, &outsider, async |channel| {
        DirectoryClient::new(channel).renew(request).await
    });
    let refused = refused.expect_err("the new CA renewed a certificate that no member has");
    assert!(refused.message().contains("from another CA"), "{refused}");

    drop(locked);
    wait("the rotation to end", TEST_TIMEOUT, || {
        succeeded(&first.cli(&["federation", "rotate", "authority"]))
    });
    for server in deployment
        .machines
        .iter()
        .filter(|machine| machine.is_server())
    {
        let command_line = Material::load(files(server, "cli"), "consul").unwrap();
        assert!(!old.has_issued(&command_line.chain()[0]), "{}", server.name);
        // The variables of dc3 name the directory that `join` wrote, of which its server has a
        // copy.
        let Files { ca, cert, key } = command_line.files();
        let flags = [
            ("ca-file", &ca[0]),
            ("client-cert", &cert.unwrap()),
            ("client-key", &key.unwrap()),
        ]
        .map(|(flag, file)| format!("-{flag}={}", file.display()));
        wait("the command line to work", TEST_TIMEOUT, || {
            succeeded(&server.cli(&["members", &flags[0], &flags[1], &flags[2]]))
        });
    }
}

#[test]
fn the_command_line_has_a_certificate_of_its_own_that_is_renewed() {
    let deployment = Deployment::start("cli-certificate");
    let first = deployment.server("dc1");
    for server in ["dc1", "dc2", "dc3"].map(|datacenter| deployment.server(datacenter)) {
        let own = files(server, "cli");
        let variables = server.environment();
        let name = |path: &Path| path.file_name().unwrap().to_owned();
        assert_eq!(
            name(Path::new(&variables["CONSUL_CLIENT_KEY"])),
            name(own.key.as_ref().unwrap())
        );
        assert!(
            Material::load(own, "consul")
                .unwrap()
                .identities()
                .is_empty(),
            "it has the role of a node"
        );
    }

    let second = deployment.server("dc2");
    let day = Duration::from_secs(24 * 3600);
    second.terminate();
    issue(
        &first_authority(first),
        Kind::Cli,
        "dc2",
        day * 300,
        &files(second, "cli"),
    );
    second.start();
    wait("the renewal through dc1", TEST_TIMEOUT, || {
        let ends = Material::load(files(second, "cli"), "consul")
            .map_err(|error| error.to_string())?
            .not_after();
        if ends > SystemTime::now() + day * 360 {
            Ok(())
        } else {
            Err(second.log())
        }
    });
    wait("the command line to work", TEST_TIMEOUT, || {
        succeeded(&second.cli(&["members"]))
    });

    // A directory of release 0.2.0 has no such certificate, and gets one with the other new ones.
    let own = files(second, "cli");
    [own.cert, own.key]
        .into_iter()
        .for_each(|file| fs::remove_file(file.unwrap()).unwrap());
    let token = first.run(&[
        "federation",
        "token",
        "create",
        "-renew",
        "-forgotten",
        "dc2",
    ]);
    second.run(&["federation", "join", token.trim()]);
    wait("the command line to work", TEST_TIMEOUT, || {
        succeeded(&second.cli(&["members"]))
    });
}

/// Tries every way by which users read and write keys of dc1, with a token that has all
/// permissions.
fn use_all_keys(deployment: &Deployment) {
    let server = deployment.server("dc1");
    let token = deployment.token("dc1");
    let session = server
        .put("/v1/session/create", &token, r#"{"Checks": []}"#)
        .json()
        .unwrap();
    let session = session["ID"].as_str().unwrap();
    let txn = |verb: &str, key: &str| json!([{ "KV": { "Verb": verb, "Key": key } }]).to_string();

    for from in [server, deployment.agent("dc1"), deployment.server("dc2")] {
        let send = |method: &str, path: &str, body: &str| {
            from.http(method, &format!("{path}&dc=dc1"), &token, body)
        };
        send("PUT", "/v1/kv/causeway/mine?flags=0", "1")
            .ok()
            .unwrap();

        for path in [
            "/v1/kv/?recurse",
            "/v1/kv/?keys",
            "/v1/kv/causeway/?keys&separator=/",
            "/v1/changes?kind=key",
        ] {
            let text = send("GET", path, "").ok().unwrap().text();
            assert!(
                text.contains("causeway/mine") && !text.contains("causeway/federation"),
                "{path}: {text}"
            );
        }
        let tree = send("PUT", "/v1/txn?stale", &txn("get-tree", "causeway/"))
            .json()
            .unwrap();
        assert_eq!(tree["Results"].as_array().map(Vec::len), Some(1), "{tree}");
        for query in ["raw", "recurse", "keys"] {
            let answer = send("GET", &format!("/v1/kv/{IDENTITY}?{query}"), "");
            assert!(
                answer.code == 404 && answer.index() > 0,
                "{query} from {}: {}",
                from.name,
                answer.text()
            );
        }

        for (method, path, body) in [
            ("PUT", format!("/v1/kv/{IDENTITY}?flags=0"), String::new()),
            (
                "PUT",
                "/v1/kv/causeway%2Ffederation/new?cas=0".to_owned(),
                String::new(),
            ),
            (
                "PUT",
                format!("/v1/kv/{IDENTITY}?acquire={session}"),
                String::new(),
            ),
            (
                "DELETE",
                "/v1/kv/causeway/federation/?recurse".to_owned(),
                String::new(),
            ),
            ("PUT", "/v1/txn?pretty".to_owned(), txn("delete", IDENTITY)),
        ] {
            let answer = send(method, &path, &body);
            assert!(
                answer.code == 403 && answer.text().contains("is reserved"),
                "{path}: {}",
                answer.text()
            );
        }

        send("PUT", "/v1/txn?pretty", &txn("delete-tree", "causeway"))
            .ok()
            .unwrap();
        send("DELETE", "/v1/kv/?recurse", "").ok().unwrap();
        assert_eq!(send("GET", "/v1/kv/?keys", "").json(), Ok(json!([])));
    }

    // An agent that is not ours could pass its users' requests on.
    let meta = Meta {
        token: Some(token),
        ..Meta::default()
    };
    let refusals = call(server, &files(server, "cli"), async |channel| {
        let mut client = KvClient::new(channel);
        let write = ApplyRequest {
            verb: Verb::Cas.into(),
            key: format!("{IDENTITY}2"),
            ..ApplyRequest::default()
        };
        [
            client
                .get(meta.request(GetRequest {
                    key: IDENTITY.into(),
                }))
                .await
                .err(),
            client
                .list(meta.request(ListRequest {
                    prefix: IDENTITY.into(),
                }))
                .await
                .err(),
            client.apply(meta.request(write)).await.err(),
        ]
    });
    assert_eq!(
        refusals.map(|refusal| refusal.map(|status| Reason::from_status(&status))),
        [Some(Reason::Denied); 3]
    );
}

#[test]
fn users_neither_see_nor_change_the_state_of_the_federation() {
    let export_keys = |machine: &Machine| {
        if machine.is_server() {
            let keys = json!({ "to": "*", "services": ["*"], "kv": ["*"], "operations": ["read", "write"] });
            machine.write_config("exports.json", &json!({ "exports": keys }));
        }
    };
    let deployment = Deployment::start_with(
        "reserved-keys",
        &Options {
            prepare: &export_keys,
            ..Options::default()
        },
    );
    let server = deployment.server("dc1");
    let unused = server.run(&[
        "federation",
        "token",
        "create",
        "-renew",
        "-forgotten",
        "dc2",
    ]);
    // A secondary introduces itself with its next read, which a write brings about.
    let before = wait("the records of both secondaries", TEST_TIMEOUT, || {
        server
            .put("/v1/acl/token", &deployment.token("dc1"), "{}")
            .ok()?;
        let state = stored_state(server);
        let text = format!("{state:?}");
        let members = "ZGMyCmRjMw=="; // dc2 and dc3, in Base64
        let is_complete = ["foundings/dc2", "foundings/dc3", members]
            .iter()
            .all(|part| text.contains(part));
        is_complete.then_some(state).ok_or(text)
    });
    assert!(
        before.len() >= 3 && before.iter().all(|(kind, _)| kind == "Federation"),
        "{before:?}"
    );

    use_all_keys(&deployment);
    assert_eq!(stored_state(server), before);

    // Gateways go on using it: the token serves once.
    let redeem = |out: &str| {
        succeeded(&deployment.server("dc2").cli(&[
            "federation",
            "join",
            "-out",
            out,
            unused.trim(),
        ]))
    };
    redeem("first").unwrap();
    assert!(redeem("second").unwrap_err().contains("the token was used"));
}

#[test]
fn an_export_of_an_earlier_release_is_imported_without_the_state_of_its_federation() {
    let deployment = Deployment::shared();
    let server = deployment.server("dc2");
    let export = json!([
        { "key": IDENTITY, "flags": 0, "value": "b3RoZXI=" },
        { "key": "exported/name", "flags": 7, "value": "c2hvcA==" },
    ]);
    fs::write(server.home.join("export.json"), export.to_string()).unwrap();

    let imported = server.cli(&["kv", "import", "@export.json"]);
    assert_eq!(succeeded(&imported).unwrap(), "Imported: exported/name\n");
    assert!(
        printed(&imported).contains(&format!("Left out: {IDENTITY:?}")),
        "{}",
        printed(&imported)
    );
    let exported = server.run(&["kv", "export"]);
    assert!(
        exported.contains("exported/name") && !exported.contains("causeway/federation"),
        "{exported}"
    );

    let refused = succeeded(&server.cli(&[
        "kv",
        "import",
        "-prefix=causeway/federation/",
        "@export.json",
    ]));
    assert!(refused.unwrap_err().contains("Nothing was imported"));
}

#[test]
fn replication_of_keys_leaves_the_state_of_both_datacenters_alone() {
    let mut federation = Federation::prepare("replicated-state", 2, 1);
    federation.configure(|node| match node.name.as_str() {
        "dc2-server-1" => json!({ "kv_replication": [{ "from": "dc1", "prefix": "causeway/" }] }),
        _ => json!({}),
    });
    federation.nodes.iter_mut().for_each(Node::start);
    federation.settle();

    federation
        .agent("dc1")
        .put("/v1/kv/causeway/mine", "1")
        .ok()
        .unwrap();
    wait("the copy", TEST_TIMEOUT, || {
        federation.agent("dc2").get("/v1/kv/causeway/mine").ok()
    });
    let identity = |datacenter: &str| {
        wait("an identity", TEST_TIMEOUT, || {
            let file = federation.dir.0.join("state.snap");
            fs::write(
                &file,
                federation.agent(datacenter).get("/v1/snapshot").ok()?.body,
            )
            .unwrap();
            let decoded = succeeded(
                &Command::new(causeway())
                    .args(["snapshot", "decode"])
                    .arg(file)
                    .output()
                    .unwrap(),
            )?;
            let record = decoded
                .lines()
                .find(|line| line.contains(IDENTITY) && line.contains("Federation"))
                .ok_or("none")?;
            Ok(serde_json::from_str::<Value>(record).unwrap()["Data"]["Value"].clone())
        })
    };
    assert_ne!(identity("dc1"), identity("dc2"));
}
