//! A federation runs below a company's intermediate CA, and moves to the next one.

use crate::ageing::await_words;
use causeway_testkit::deployment::Machine;
use causeway_testkit::deployment::{Deployment, Options};

/// The subjects are those of Active Directory, the keys are PKCS #1, and the files hold the root, too.
/// Python refuses a CA that states no key usage.
const PKI: &str = r#"
usage=keyUsage=critical,keyCertSign,cRLSign
openssl req -x509 -newkey rsa:2048 -nodes -keyout root.key -out root.pem -subj /DC=com/DC=example/CN=Root -days 3000 -addext $usage
intermediate() {
  name=$1 bits=$2; shift 2
  openssl genrsa -traditional -out $name.key $bits
  openssl req -x509 -key $name.key -out $name.crt -subj /DC=com/DC=example/CN=$name -CA root.pem -CAkey root.key -days 2000 -addext $usage "$@"
  cat root.pem $name.crt >$name.pem
}
intermediate first 2048
intermediate next 4096 -addext 'nameConstraints=permitted;DNS:consul,permitted;DNS:localhost'
intermediate narrow 2048 -addext 'nameConstraints=permitted;DNS:consul'"#;

/// Calls the API with Python, Node.js and OpenSSL, which all need a complete chain.
const CLIENTS: &str = r#"
for trusted in "$CONSUL_CACERT" $ROOT; do
  set -- "$trusted" "$CONSUL_CLIENT_CERT" "$CONSUL_CLIENT_KEY" "${CONSUL_HTTP_ADDR#*//}" "$CONSUL_TLS_SERVER_NAME"
  python3 -c 'import socket, ssl, sys
context = ssl.create_default_context(cafile=sys.argv[1]); context.load_cert_chain(*sys.argv[2:4])
context.wrap_socket(socket.create_connection(sys.argv[4].split(":")), server_hostname=sys.argv[5])' "$@"
  node -e 'const [ca, cert, key] = process.argv.slice(1, 4).map((file) => fs.readFileSync(file))
https.get(`https://${process.argv[4]}/v1/status/leader`, { ca, cert, key, servername: process.argv[5] }, () => process.exit(0))' "$@"
  openssl s_client -verify_return_error -CAfile "$1" -cert "$2" -key "$3" -connect "$4"
done"#;

#[test]
#[ignore = "needs openssl"]
fn a_ca_is_accepted_as_people_save_it_or_refused_for_the_true_cause() {
    let deployment = Deployment::on_loopback("ca-forms", &[1]);
    let machine = deployment.server("dc1");
    machine.shell(&PKI.replace("4096", "2048")).unwrap();
    let sign = "openssl req -x509 -key it.key -out it.pem -CA root.pem -CAkey root.key";
    for (prepare, refusal) in [
        (
            r"printf '\357\273\277' | cat - first.crt root.pem | sed 's/$/\r/' >it.pem".to_owned(),
            "",
        ),
        (
            r"printf '\357\273\277' | cat - first.key >it.key".to_owned(),
            "",
        ),
        (format!("{sign} -multivalue-rdn -subj /OU=a+OU=b/CN=it"), ""),
        (
            format!(
                "openssl ecparam -genkey -name prime256v1 | openssl ec -no_public | openssl pkey >it.key; {sign} -subj /CN=it"
            ),
            "",
        ),
        ("iconv -t UTF-16 first.pem >it.pem".to_owned(), "UTF-16"),
        (
            "openssl x509 -in first.crt -outform der -out it.pem".to_owned(),
            "is DER",
        ),
        (
            format!(
                r"printf '[x]\nbasicConstraints=CA:TRUE\nnameConstraints=permitted;dirName:d\n[d]\nO=e\n' >x.cnf
                {sign} -subj /CN=it -config x.cnf -extensions x"
            ),
            "directory names",
        ),
    ] {
        machine
            .shell(&format!(
                "rm -rf out; cp first.pem it.pem; cp first.key it.key; {prepare}"
            ))
            .unwrap();
        let result = machine.shell("mkdir out; cd out; causeway federation create -ca ../it.pem -ca-key ../it.key dc1=10.1.0.1
             openssl verify -CAfile ../root.pem -untrusted ../it.pem dc1/dc1-server-consul-0.pem");
        assert!(
            result.as_ref().map_or_else(
                |error| !refusal.is_empty() && error.contains(refusal),
                |_| refusal.is_empty()
            ),
            "{prepare}: {result:?}"
        );
    }
}

#[test]
#[ignore = "needs root and openssl"]
fn an_expired_ca_issues_nothing_and_can_be_replaced() {
    let deployment = Deployment::on_loopback("expired-ca", &[1, 1]);
    let (hub, branch) = (deployment.server("dc1"), deployment.server("dc2"));
    hub.shell(&format!(
        "{}\nintermediate short 2048 -days 100",
        PKI.replace("4096", "2048")
    ))
    .unwrap();
    let create = format!(
        "causeway federation create -ca ../short.pem -ca-key ../short.key dc1={}:8443 dc2={}:8443",
        hub.address, branch.address
    );
    hub.set_clock("-10d");
    await_words(
        hub,
        &format!("mkdir -p early; cd early; {create}"),
        "not valid yet",
    );
    hub.set_clock("+0d");
    deployment.create(&create, &Options::default());
    deployment.start_agents(&Options::default());
    deployment.machines.iter().for_each(Machine::kill);
    for machine in &deployment.machines {
        machine.set_clock("+102d");
        machine.start();
    }
    await_words(
        hub,
        "cd dc1; causeway tls cert create -cli",
        "the CA has expired",
    );
    hub.shell("causeway federation rotate authority -new-ca next.pem -new-key next.key")
        .unwrap();
    crate::verdict::await_green(&deployment);
}

#[test]
#[ignore = "needs openssl and Node"]
fn a_federation_stays_in_the_chain_of_its_company() {
    let deployment = Deployment::on_loopback("company-ca", &[1, 1]);
    let (hub, branch) = (deployment.server("dc1"), deployment.server("dc2"));
    let refuses = |command: &str, reason: &str| {
        let error = hub.shell(command).unwrap_err();
        assert!(error.contains(reason), "{command}: {error}");
    };
    hub.shell(PKI).unwrap();
    refuses(
        "causeway federation create -ca narrow.pem -ca-key narrow.key dc1=10.1.0.1",
        "localhost",
    );
    refuses(
        "causeway federation create -ca first.pem -ca-key next.key dc1=10.1.0.1",
        "does not match",
    );
    refuses(
        "causeway federation create -ca root.pem -ca-key root.key dc1=10.1.0.1",
        "root CA",
    );

    let options = &Options::default();
    deployment.create(
        &format!(
            "causeway federation create -ca ../first.pem -ca-key ../first.key dc1={}:8443",
            hub.address
        ),
        options,
    );
    deployment.join(
        "dc2",
        &format!("causeway federation join -servers {} TOKEN", branch.address),
        options,
    );
    deployment.start_agents(options);
    let certificate = branch.config_dir.join("dc2-gateway-consul-0.pem");
    let verify = |ca: &str| {
        hub.shell(&format!(
            "openssl verify -CAfile root.pem -untrusted {ca}.crt {}",
            certificate.display()
        ))
    };
    verify("first").unwrap();
    let clients = format!("ROOT={}/root.pem{CLIENTS}", hub.home.display());
    hub.shell(&clients).unwrap();
    branch.shell(&clients).unwrap();

    // The root issues a certificate with a member's names.
    hub.shell("causeway tls cert create -cli -dc dc1 -ca root.pem -key root.key")
        .unwrap();
    let as_stranger =
        "causeway members -client-cert dc1-cli-consul-0.pem -client-key dc1-cli-consul-0-key.pem";
    refuses(as_stranger, "certificate");
    hub.shell(
        "cd created; causeway tls cert revoke dc1/dc1-cli-consul-0.pem
         openssl crl -in consul-agent-ca.pem -CAfile ../first.pem -noout",
    )
    .unwrap();

    let rotate = "causeway federation rotate authority";
    refuses(rotate, "-new-ca");
    refuses(
        &format!("{rotate} -new-ca first.pem -new-key first.key"),
        "another subject",
    );
    let to_next = format!("{rotate} -key first.key -new-ca next.pem -new-key next.key");
    hub.shell("cp first.key original.key; cp dc1/consul-agent-ca.pem alone.pem; cat root.pem >>dc1/consul-agent-ca.pem").unwrap();
    await_words(hub, "causeway health", "trusts more than one CA");
    hub.run(&["reload"]);
    refuses(&to_next, "CN=Root");
    hub.shell(&format!("cp alone.pem dc1/consul-agent-ca.pem; causeway reload; {to_next}; cmp first.key original.key")).unwrap();
    hub.shell(&clients).unwrap();
    verify("next").unwrap();
    refuses(as_stranger, "certificate");
    hub.shell(&format!("{rotate} -self-signed")).unwrap();
    verify("next").unwrap_err();
}
