//! A federation runs below a company's intermediate CA, and moves to the next one.

use causeway_testkit::deployment::{Deployment, Options};

/// The subjects are those of Active Directory, the keys are PKCS #1, and the files hold the root, too.
const PKI: &str = r#"
openssl req -x509 -newkey rsa:2048 -nodes -keyout root.key -out root.pem -subj /DC=com/DC=example/CN=Root -days 3000
intermediate() {
  name=$1 bits=$2; shift 2
  openssl genrsa -traditional -out $name.key $bits
  openssl req -x509 -key $name.key -out $name.crt -subj /DC=com/DC=example/CN=$name -CA root.pem -CAkey root.key -days 2000 "$@"
  cat root.pem $name.crt >$name.pem
}
intermediate first 2048
intermediate next 4096 -addext 'nameConstraints=permitted;DNS:consul,permitted;DNS:localhost'
intermediate narrow 2048 -addext 'nameConstraints=permitted;DNS:consul'"#;

#[test]
#[ignore = "needs openssl"]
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
    hub.shell(&format!("{rotate} -new-ca next.pem -new-key next.key"))
        .unwrap();
    verify("next").unwrap();
    refuses(as_stranger, "certificate");
    hub.shell(&format!("{rotate} -self-signed")).unwrap();
    verify("next").unwrap_err();
}
