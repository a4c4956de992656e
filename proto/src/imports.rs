//! Import rules: which datacenters may answer for names of this one, on failover, for `any`, and
//! for the nearest ones of a prepared query. They do not restrict requests that name a datacenter.

use crate::config::Imports;

/// Whether a datacenter may answer for a service. `None`: no rules are configured, and all may.
pub fn is_imported(imports: Option<&Imports>, datacenter: &str, service: &str) -> bool {
    let Some(imports) = imports else { return true };
    imports.rules.iter().any(|rule| {
        matches_datacenter(&rule.from, datacenter) && matches_any(&rule.services, service)
    })
}

/// Whether a datacenter matches a name, or a prefix that ends in `*`. Case-insensitive.
pub fn matches_datacenter(pattern: &str, datacenter: &str) -> bool {
    let Some(prefix) = pattern.strip_suffix('*') else {
        return pattern.eq_ignore_ascii_case(datacenter);
    };
    let beginning = datacenter.get(..prefix.len());
    beginning.is_some_and(|beginning| beginning.eq_ignore_ascii_case(prefix))
}

/// Whether a service matches a name, or a prefix that ends in `*`. Case-insensitive.
pub fn matches_any(patterns: &[String], service: &str) -> bool {
    let service = service.to_lowercase();
    patterns
        .iter()
        .map(|pattern| pattern.to_lowercase())
        .any(|pattern| {
            pattern
                .strip_suffix('*')
                .map_or(service == pattern, |beginning| {
                    service.starts_with(beginning)
                })
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Import;

    #[test]
    fn a_trailing_star_matches_the_beginning_of_a_datacenter() {
        for (pattern, datacenter, expected) in [
            ("shop-*", "Shop-1", true),
            ("shop-*", "shop-", true),
            ("shop-*", "shop", false),
            ("shop-*", "my-shop-1", false),
            ("shop", "shop-1", false),
            ("*", "", true),
            ("a*", "é", false),
        ] {
            let found = matches_datacenter(pattern, datacenter);
            assert_eq!(found, expected, "{pattern} {datacenter}");
        }
    }

    #[test]
    fn only_named_datacenters_answer_for_named_services() {
        let rule = |from: &str, services: &[&str]| Import {
            from: from.into(),
            services: services.iter().map(|name| (*name).to_owned()).collect(),
        };
        let imports = Imports {
            rules: vec![rule("dc2", &["*"]), rule("*", &["Geo-*", "time"])],
        };
        let is_wanted = |dc, service| is_imported(Some(&imports), dc, service);
        assert!(
            is_wanted("dc2", "shop")
                && is_wanted("DC2", "shop")
                && is_wanted("dc3", "geo-eu")
                && is_wanted("dc3", "TIME")
        );
        assert!(
            !is_wanted("dc3", "shop") && !is_wanted("dc3", "times") && !is_wanted("dc3", "geo")
        );
        assert!(
            is_imported(None, "dc3", "shop")
                && !is_imported(Some(&Imports::default()), "dc2", "shop")
        );
    }
}
