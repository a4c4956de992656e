//! The zone or region to which `PrioritizeByLocality` confines an answer.

use std::fmt;

use causeway_proto::catalog::{Locality, ServiceHealth};

/// A region, or one zone of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Area {
    region: String,
    /// `None`: every zone of the region.
    zone: Option<String>,
}

impl Area {
    /// The areas that a machine lies in, the smallest first.
    pub(super) fn around(locality: &Locality) -> impl Iterator<Item = Self> {
        let zone = (!locality.zone.is_empty()).then(|| Some(locality.zone.clone()));
        let region = (!locality.region.is_empty()).then_some(None);
        zone.into_iter().chain(region).map(|zone| Self {
            region: locality.region.clone(),
            zone,
        })
    }

    /// Whether an instance lies in it. An instance without a locality has that of its node.
    pub fn contains(&self, instance: &ServiceHealth) -> bool {
        let of_service = instance
            .service
            .as_ref()
            .and_then(|service| service.locality.as_deref());
        let of_node = instance
            .node
            .as_ref()
            .and_then(|node| node.locality.as_deref());
        of_service.or(of_node).is_some_and(|at| {
            at.region == self.region && self.zone.as_ref().is_none_or(|zone| *zone == at.zone)
        })
    }
}

impl fmt::Display for Area {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.zone {
            Some(zone) => write!(f, "the zone {zone:?}"),
            None => write!(f, "the region {:?}", self.region),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use causeway_api::config_entry::config_entry;
    use serde_json::{Value, json};

    use super::*;
    use crate::resolver::{Place, Request, Rules};
    use crate::views::ServiceView;
    use crate::views::fake::{check, instance};

    fn at(text: &str) -> Option<Locality> {
        let (region, zone) = text.split_once('/')?;
        Some(Locality {
            region: region.into(),
            zone: zone.into(),
        })
    }

    /// The IDs in a DNS answer of an agent in `eu/a`. Those in `failing` are critical.
    fn answer(mut entry: Value, place: Place, failing: &str) -> String {
        entry["Kind"] = "service-resolver".into();
        entry["Name"] = "web".into();
        let mut rules = Rules::new("dc1", &[config_entry(&entry).unwrap()], None);
        rules.locality = at("eu/a");

        // The ID, and the localities of the service and of its node.
        let instances = [
            ("1", "", "eu/a"),
            ("2", "eu/a", "us/x"),
            ("3", "eu/b", "eu/a"),
            ("4", "us/a", ""),
            ("5", "", ""),
        ];
        let instances = instances.map(|(id, of_service, of_node)| {
            let mut one = instance("n1", "10.0.0.1", id, "web", 80);
            one.service.as_mut().unwrap().locality = at(of_service).map(Box::new);
            one.node.as_mut().unwrap().locality = at(of_node).map(Box::new);
            one.checks.push(check(if failing.contains(id) {
                "critical"
            } else {
                "passing"
            }));
            Arc::new(one)
        });
        let view = ServiceView {
            instances: instances.into_iter().collect(),
        };

        let plan = Arc::new(rules)
            .plan(&Request {
                place,
                ..Request::plain("web")
            })
            .unwrap();
        let matcher = plan.answer_matcher(&plan.first, &view);
        let selected = matcher.select("dc1", &view);
        selected
            .map(|one| one.instance.service.as_ref().unwrap().id.as_str())
            .collect()
    }

    #[test]
    fn the_own_zone_answers_then_the_region_then_all() {
        let entry = || json!({ "PrioritizeByLocality": { "Mode": "failover" } });
        for (failing, expected) in [("", "12"), ("1", "2"), ("12", "3"), ("123", "45")] {
            assert_eq!(answer(entry(), Place::Default, failing), expected);
        }
        assert_eq!(
            answer(entry(), Place::Datacenter("dc1".into()), ""),
            "12345"
        );
        let none = json!({ "PrioritizeByLocality": { "Mode": "none" } });
        assert_eq!(answer(none, Place::Default, ""), "12345");
        assert_eq!(answer(json!({}), Place::Default, ""), "12345");
    }

    #[test]
    fn an_area_needs_min_healthy() {
        let entry = || {
            json!({
                "PrioritizeByLocality": [{ "mode": "failover" }],
                "Failover": { "*": { "Datacenters": ["dc2"], "MinHealthy": 2 } },
            })
        };
        for (failing, expected) in [("", "12"), ("1", "23"), ("13", "245")] {
            assert_eq!(answer(entry(), Place::Default, failing), expected);
        }
    }

    #[test]
    fn an_unknown_mode_is_refused_but_a_stored_one_is_read() {
        let field = json!({ "Mode": "nearest" });
        let mut entry = json!({ "Kind": "service-resolver", "Name": "web" });
        let mut stored = config_entry(&entry).unwrap();
        stored.other = json!({ "PrioritizeByLocality": field }).to_string();
        assert!(
            Arc::new(Rules::new("dc1", &[stored], None))
                .plan(&Request::plain("web"))
                .is_ok()
        );

        entry["PrioritizeByLocality"] = field;
        let refusal = config_entry(&entry).unwrap_err().to_string();
        assert!(refusal.contains("\"nearest\""), "{refusal}");
    }
}
