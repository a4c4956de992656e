//! Tests of binding rules.

use super::*;

/// Compared with Consul 1.8.7.
#[test]
fn rules_are_refused_in_consuls_words() {
    let config = names();
    let check_rule = |kind: &str, name: &str, selector: &str| {
        bind::check(&rule(kind, name, selector), &config).map_err(|e| e.to_string())
    };

    for (kind, name, selector) in [
        ("service", "web", ""),
        ("node", "web", ""),
        ("role", "MixedCase", ""),
        ("policy", "MixedCase", ""),
        ("service", "x-${value.name}", ""),
        ("service", "${ value.name }${value.deep}", "value.nope==a"),
        (
            "service",
            "web",
            "a in list.groups and list.groups is not empty or value.name matches \"^a\"",
        ),
        ("service", "web", "value is empty"),
    ] {
        assert_eq!(
            check_rule(kind, name, selector),
            Ok(()),
            "{kind} {name} {selector}"
        );
    }

    for (kind, name, selector, text) in [
        ("", "web", "", "Invalid Binding Rule: no BindType is set"),
        (
            "nope",
            "web",
            "",
            "Invalid Binding Rule: unknown BindType \"nope\"",
        ),
        (
            "service",
            "",
            "",
            "Invalid Binding Rule: no BindName is set",
        ),
        (
            "service",
            "${value.nope}",
            "",
            "Invalid Binding Rule: invalid BindName: 1:3: unknown variable accessed: value.nope",
        ),
        (
            "service",
            "${name}",
            "",
            "Invalid Binding Rule: invalid BindName: 1:3: unknown variable accessed: name",
        ),
        (
            "service",
            "${list.g}",
            "",
            "Invalid Binding Rule: invalid BindName: 1:3: unknown variable accessed: list.g",
        ),
        (
            "service",
            "${value.name",
            "",
            "Invalid Binding Rule: invalid BindName: parse error: syntax error",
        ),
        (
            "service",
            "${",
            "",
            "Invalid Binding Rule: invalid BindName: parse error: syntax error",
        ),
        (
            "service",
            "${if true}a",
            "",
            "Invalid Binding Rule: invalid BindName: parse error: syntax error",
        ),
        (
            "service",
            "${upper(value.name)}",
            "",
            "Invalid Binding Rule: invalid BindName: 1:3: unknown function called: upper",
        ),
        (
            "service",
            "$${value.name}",
            "",
            "Invalid Binding Rule: invalid BindName",
        ),
        (
            "service",
            "UP!",
            "",
            "Invalid Binding Rule: invalid BindName",
        ),
        (
            "service",
            "Upper",
            "",
            "Invalid Binding Rule: invalid BindName",
        ),
        (
            "service",
            "-a",
            "",
            "Invalid Binding Rule: invalid BindName",
        ),
        ("role", "a b", "", "Invalid Binding Rule: invalid BindName"),
        (
            "service",
            "$value",
            "",
            "Invalid Binding Rule: invalid BindName",
        ),
        (
            "service",
            "w",
            "foo.bar==x",
            "invalid Binding Rule: Selector is invalid: Selector \"foo\" is not valid",
        ),
        (
            "service",
            "w",
            "list.g == a",
            "invalid Binding Rule: Selector is invalid: Invalid match operator \"Equal\" for selector \"list.g\"",
        ),
        (
            "service",
            "w",
            "value.name==",
            "invalid Binding Rule: Selector is invalid: 1:13 (12): no match found, expected: \"-\", \"0\", \"\\\"\", \"`\", [ \\t\\r\\n], [1-9] or [a-zA-Z]",
        ),
    ] {
        assert_eq!(
            check_rule(kind, name, selector),
            Err(text.to_owned()),
            "{kind} {name} {selector}"
        );
    }

    assert_eq!(
        bind::check(&rule("service", "x-${value.no}", ""), &names()),
        Err(BindError::Template(TemplateError::Variable {
            at: 5,
            name: "value.no".into()
        }))
    );
    assert_eq!(
        check_rule("service", &"${value.name}".repeat(700), ""),
        Err("Invalid Binding Rule: invalid BindName".into())
    );
}

#[test]
fn rules_give_what_they_say_and_nothing_else() {
    let claims = Claims {
        values: BTreeMap::from([("name".to_owned(), "Bob".to_owned())]),
        lists: BTreeMap::from([("groups".to_owned(), vec!["g1".to_owned()])]),
    };
    let config = names();
    let bound = |rules: &[BindingRule]| bind::bind(rules.iter(), &claims, &config, "dc1");
    let services = |rules: &[BindingRule]| -> Vec<String> {
        bound(rules)
            .unwrap()
            .services
            .into_iter()
            .map(|s| s.service_name)
            .collect()
    };
    assert_eq!(
        services(&[rule(
            "service",
            "x-${value.name}",
            "value.name==Bob and g1 in list.groups"
        )]),
        ["x-bob"]
    );
    assert_eq!(
        services(&[rule("service", "a${value.deep}", "")]),
        ["a"],
        "a claim that is not there is empty"
    );
    assert_eq!(
        services(&[
            rule("service", "a", ""),
            rule("service", "a", "list.no is empty"),
            rule("service", "b", "")
        ]),
        ["a", "b"]
    );
    for nobodys in [
        "value.name==bob",
        "value.deep==x",
        "g2 in list.groups",
        "deep in value",
        "value.name ==",
        "value.name is empty",
    ] {
        assert_eq!(
            services(&[rule("service", "a", nobodys)]),
            [""; 0],
            "{nobodys}"
        );
    }

    let all = bound(&[
        rule("node", "${value.name}", ""),
        rule("role", "${value.name}", ""),
    ])
    .unwrap();
    assert_eq!(
        (
            all.nodes[0].node_name.as_str(),
            all.nodes[0].datacenter.as_str()
        ),
        ("bob", "dc1")
    );
    assert_eq!(all.roles, ["bob"]);
    let variable = "x-${value.name}".to_owned();
    let templated = BindingRule {
        bind_variable: variable.clone(),
        ..rule("templated-policy", "builtin/service", "")
    };
    assert_eq!(bind::check(&templated, &names()), Ok(()));
    assert_eq!(
        bound(&[templated.clone(), templated])
            .unwrap()
            .templated
            .iter()
            .map(|identity| &identity.name)
            .collect::<Vec<_>>(),
        ["x-bob"]
    );
    for (kind, name, text) in [
        (
            "templated-policy",
            "builtin/dns",
            "builtin/dns has no variables",
        ),
        (
            "templated-policy",
            "builtin/x",
            "no such ACL templated policy",
        ),
        ("service", "web", "BindVars cannot be set"),
    ] {
        let rule = BindingRule {
            bind_variable: variable.clone(),
            ..rule(kind, name, "")
        };
        assert!(
            bind::check(&rule, &names())
                .unwrap_err()
                .to_string()
                .contains(text),
            "{kind} {name}"
        );
    }

    let token_name_format = "${auth_method_type}-${auth_method_name}-${value.name}".to_owned();
    let method = AuthMethod {
        token_name_format,
        ..method("CI")
    };
    assert_eq!(
        bind::token_name(&method, &names(), &claims),
        Ok("jwt-CI-Bob".to_owned())
    );
    // A claim's value is never expanded as a template, and must be a valid name.
    for name in [
        "a/../b",
        "${value.deep}",
        "a b",
        "",
        "*",
        "a\"b",
        &"x".repeat(300),
    ] {
        let claims = Claims {
            values: BTreeMap::from([("name".to_owned(), name.to_owned())]),
            ..Claims::default()
        };
        for kind in ["service", "node", "role"] {
            let rules = [rule(kind, "${value.name}", "")];
            let error = bind::bind(rules.iter(), &claims, &names(), "dc1")
                .unwrap_err()
                .to_string();
            assert!(
                error.starts_with(&format!(
                    "computed {kind:?} bind name for bind target is invalid"
                )),
                "{error}"
            );
        }
    }
}

#[test]
fn rules_of_clusters_are_about_service_accounts() {
    let certificate = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    let whole = json!({
        "Host": "192.0.2.1:6443", "CACert": certificate, "ServiceAccountJWT": p256().jwt("ES256", &claims(json!({}))),
    });
    let parse_config = |config: &Value| {
        Config::of(&AuthMethod {
            r#type: "kubernetes".into(),
            config: config.to_string(),
            ..method("k8s")
        })
    };

    for (key, value, reason) in [
        ("Host", Value::Null, "Config.Host is required"),
        ("CACert", Value::Null, "Config.CACert is required"),
        (
            "CACert",
            json!("x"),
            "error checking CACert: could not parse CA PEM value successfully",
        ),
        (
            "ServiceAccountJWT",
            Value::Null,
            "Config.ServiceAccountJWT is required",
        ),
        (
            "ServiceAccountJWT",
            json!("x"),
            "Config.ServiceAccountJWT is not a valid JWT",
        ),
        (
            "Host",
            json!("http://192.0.2.1"),
            "must begin with https://",
        ),
    ] {
        let mut bad = whole.clone();
        bad[key] = value;
        let error = parse_config(&bad).unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }

    let config = parse_config(&whole).unwrap();
    let web = rule(
        "service",
        "${serviceaccount.name}",
        "serviceaccount.namespace==shop",
    );
    assert_eq!(bind::check(&web, &config), Ok(()));
    assert!(bind::check(&rule("service", "${value.name}", ""), &config).is_err());
    assert!(bind::check(&rule("service", "x", "value.name==a"), &config).is_err());
    let values = [("namespace", "shop"), ("name", "web")]
        .map(|(name, value)| (name.to_owned(), value.to_owned()));
    let claims = Claims {
        values: values.into(),
        ..Claims::default()
    };
    let bound = bind::bind(std::iter::once(&web), &claims, &config, "dc1").unwrap();
    assert_eq!(bound.services[0].service_name, "web");
}
