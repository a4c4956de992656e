//! Decides whether a quorum would survive the loss of any one datacenter.

use std::ops::RangeInclusive;

use causeway_api::documents::federation::DatacenterStatus;

use causeway_util::topology::{self, Links};

/// The numbers of members that a quorum may have.
const MEMBERS: RangeInclusive<usize> = 3..=7;

/// Why a quorum is refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum LayoutError {
    #[error("a quorum needs {} to {} datacenters, since a majority must be left when one is lost", MEMBERS.start(), MEMBERS.end())]
    Count,
    #[error("{0} is named twice")]
    Repeated(String),
    #[error("{0} is the name of a datacenter; choose another -name")]
    NameTaken(String),
    #[error("there is no datacenter {0:?}; `causeway federation list` shows them")]
    Unknown(String),
    #[error(
        "{0} is unreachable, so its links are not known; `causeway federation why {0}` has the \
         reason"
    )]
    Unreachable(String),
    #[error(
        "the loss of {0} would end the quorum, because no majority of the members would reach \
         each other without it. Let the gateways of another datacenter accept links \
         (\"gateway.listen\", \"gateway.advertise\"), or choose other datacenters"
    )]
    DependsOn(String),
}

/// Checks what can be known without the federation.
pub(super) fn check_members(members: &[String]) -> Result<(), LayoutError> {
    if !MEMBERS.contains(&members.len()) {
        return Err(LayoutError::Count);
    }
    let mut numbered = members.iter().enumerate();
    match numbered.find(|(at, name)| members[..*at].contains(name)) {
        Some((_, name)) => Err(LayoutError::Repeated(name.clone())),
        None => Ok(()),
    }
}

/// Checks the members of the quorum `name` against the links that exist now. A datacenter without a
/// member counts as well, since it may relay for the others.
pub(super) fn check(
    name: &str,
    members: &[String],
    mut datacenters: Vec<DatacenterStatus>,
) -> Result<(), LayoutError> {
    datacenters.retain(|one| one.state != "left");
    if datacenters.iter().any(|one| one.datacenter == name) {
        return Err(LayoutError::NameTaken(name.to_owned()));
    }
    let is_reachable = |one: &DatacenterStatus| one.local || one.state == "linked";
    for member in members {
        match datacenters.iter().find(|one| one.datacenter == *member) {
            None => return Err(LayoutError::Unknown(member.clone())),
            Some(one) if !is_reachable(one) => {
                return Err(LayoutError::Unreachable(member.clone()));
            }
            Some(_) => {}
        }
    }

    let reachable = datacenters.into_iter().filter(is_reachable);
    let links: Links = reachable
        .map(|one| (one.datacenter, one.neighbours))
        .collect();
    let survives = |lost: &String| {
        topology::groups(&links, Some(lost)).iter().any(|group| {
            let together = members
                .iter()
                .filter(|member| group.contains(member.as_str()));
            together.count() > members.len() / 2
        })
    };
    match links.keys().find(|lost| !survives(lost)) {
        Some(lost) => Err(LayoutError::DependsOn(lost.clone())),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::LayoutError::{DependsOn, NameTaken, Unknown, Unreachable};
    use super::*;

    /// Datacenters are letters, and a link is a pair of them. `z` is unreachable.
    fn checked(name: &str, members: &str, links: &str) -> Result<(), LayoutError> {
        let status = |own: char| {
            let pairs = links.split(' ').filter(|pair| pair.contains(own));
            DatacenterStatus {
                datacenter: own.into(),
                state: if own == 'z' { "unreachable" } else { "linked" }.to_owned(),
                neighbours: pairs.map(|pair| pair.replace(own, "")).collect(),
                ..DatacenterStatus::default()
            }
        };
        let all = ('a'..='z').filter(|one| links.contains(*one)).map(status);
        check(
            name,
            &Vec::from_iter(members.chars().map(String::from)),
            all.collect(),
        )
    }

    #[test]
    fn no_single_loss_may_end_the_quorum() {
        for (members, links, expected) in [
            ("abc", "ab bc ac", Ok(())),
            ("abc", "ab bc", Err(DependsOn("b".into()))),
            // Members that only dial out need two hubs.
            ("abc", "ah bh ch", Err(DependsOn("h".into()))),
            ("abc", "ah bh ch ai bi ci", Ok(())),
            ("abc", "ah bh ch az bz cz", Err(DependsOn("h".into()))),
            // Of five, one may depend on another.
            ("abcde", "ab bc cd da ae", Ok(())),
            ("abcd", "ab bc ca ad", Err(DependsOn("a".into()))),
            ("abz", "ab bz az", Err(Unreachable("z".into()))),
            ("abx", "ab bc ac", Err(Unknown("x".into()))),
        ] {
            assert_eq!(
                checked("global", members, links),
                expected,
                "{members}: {links}"
            );
        }
        assert_eq!(checked("a", "abc", "ab bc ac"), Err(NameTaken("a".into())));
    }
}
