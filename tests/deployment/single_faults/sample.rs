//! Draws shapes from a seed, so that every pair of values occurs, and generates their rows.

use std::collections::BTreeSet;

use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use super::faults::{Event, Fate, Fault, Row};
use super::shape::Datacenter::{Dc1, Dc2, Dc3};
use super::shape::{
    Caller, Gateways, Host, Instances, Interface, Line, Placement, Ports, Protocol, Racks, Servers,
    Shape, Situation, Way,
};

/// A shape, and the situation in which its rows begin.
type Setup = (Shape, Situation);

/// Each value has a number, which is below this limit. Each property has four numbers.
const MAX_VALUES: usize = 4 * 11;
/// The places of properties in [`values`].
const WAY: usize = 0;
const PROTOCOL: usize = 6;
const CALLER: usize = 7;

/// The rows of the shapes that a seed draws.
pub(super) fn rows(seed: u64) -> Vec<Row> {
    let mut rows = Vec::new();
    let mut have_waited = BTreeSet::new();
    for (shape, situation) in draw(seed) {
        let mut all = faults(shape, situation);
        // The wait takes longer than all other rows of a shape, so each value gets it only once.
        let values = BTreeSet::from_iter(values((shape, situation)));
        if shape.targets(situation) == [Dc2] && !values.is_subset(&have_waited) {
            have_waited.extend(values);
            all.push(vec![Fault::Harmless(Event::SixMinutes)]);
        }
        rows.extend(all.into_iter().map(|faults| Row {
            shape,
            situation,
            faults,
        }));
    }
    rows
}

/// The harmless events and the faults whose effects depend on the shape.
fn faults(shape: Shape, situation: Situation) -> Vec<Vec<Fault>> {
    let mut events = vec![Event::Nothing, Event::Interface];
    if matches!(shape.interface, Interface::SecondNetwork | Interface::Vpn) {
        events.push(Event::Route);
    }
    // The time that links take to notice a cut depends on all round trips that they have measured. The
    // previous release runs only some rows, so this one comes first.
    let mut all = Vec::new();
    let mut singles = Vec::new();
    if shape.targets(situation) == [Dc2] {
        events.extend([Event::Burst, Event::Probe]);
        if shape.instances == Instances::Five {
            events.extend([Event::InstanceDies, Event::MachineDies]);
        }
        all.push(vec![Fault::Link(Dc2)]);
        // Otherwise, only the program can know that the instances are gone.
        if shape.placement == Placement::BesideAgent || shape.shows_failures() {
            singles.push(Fault::Instance(Dc2, Fate::Killed));
        }
    }
    if shape.way == Way::Gateways {
        singles.extend(faults_of_the_tunnel(shape));
    }

    let singles = events.into_iter().map(Fault::Harmless).chain(singles);
    all.extend(singles.map(|fault| vec![fault]));
    if shape.way == Way::Gateways && shape.gateways == Gateways::Separate {
        let last_server = Fault::Process(Host::Server(Dc2, 1), Fate::Killed);
        all.push(vec![Fault::Power(Dc3), last_server]);
    }
    // This one lengthens those round trips most, so it comes last.
    if shape.targets(situation) == [Dc2] {
        all.push(vec![Fault::Harmless(Event::Bulk)]);
    }
    all
}

fn faults_of_the_tunnel(shape: Shape) -> Vec<Fault> {
    let mut faults = vec![
        Fault::Blackout,
        Fault::Process(Host::Server(Dc1, 1), Fate::Restarted),
        Fault::Process(Host::CALLER, Fate::Killed),
    ];
    let has_agents = shape.placement == Placement::BesideAgent;
    if has_agents {
        faults.push(Fault::Process(Host::Agent(Dc2), Fate::Killed));
    } else if shape.shows_failures() {
        faults.push(Fault::NamesBlocked);
    }
    let gateways = shape.gateways(Dc2);
    faults.extend(gateways.iter().map(|it| Fault::Process(*it, Fate::Killed)));
    // A gateway cannot know whether its datagrams reach a machine without an agent.
    if shape.gateways == Gateways::Separate && (has_agents || shape.shows_failures()) {
        faults.extend(gateways.into_iter().map(Fault::Blocked));
    }
    faults
}

/// Takes the setup that adds the most pairs, until none is missing. The seed decides between equals.
fn draw(seed: u64) -> Vec<Setup> {
    let mut candidates = Vec::from_iter(possible().map(|setup| (setup, pairs(setup))));
    candidates.shuffle(&mut StdRng::seed_from_u64(seed));
    let mut is_covered = vec![false; MAX_VALUES * MAX_VALUES];
    let mut drawn = Vec::new();
    loop {
        for (_, pairs) in &mut candidates {
            pairs.retain(|pair| !is_covered[*pair]);
        }
        let best = candidates.iter().max_by_key(|(_, pairs)| pairs.len());
        let Some((setup, pairs)) = best.filter(|(_, pairs)| !pairs.is_empty()) else {
            return drawn;
        };
        drawn.push(*setup);
        for pair in pairs {
            is_covered[*pair] = true;
        }
    }
}

fn possible() -> impl Iterator<Item = Setup> {
    let all = (0..).map_while(nth);
    all.filter(|(shape, _)| shape.is_possible())
}

/// The setup whose values are the digits of a number. `None`: the number is too large.
fn nth(mut number: usize) -> Option<Setup> {
    fn pick<T: Copy>(number: &mut usize, values: &[T]) -> T {
        let value = values[*number % values.len()];
        *number /= values.len();
        value
    }

    let rest = &mut number;
    let protocols = [
        Protocol::ClientFirst,
        Protocol::ServerFirst,
        Protocol::Stream,
        Protocol::Udp,
    ];
    let callers = [Caller::LocalDns, Caller::RemoteDns, Caller::Balancer];
    let ways = [
        Way::Gateways,
        Way::DeclaredRoute,
        Way::UndeclaredRoute,
        Way::None,
    ];
    let interfaces = [
        Interface::None,
        Interface::Bridge,
        Interface::SecondNetwork,
        Interface::Vpn,
    ];
    let shape = Shape {
        servers: Servers::One,
        gateways: pick(rest, &[Gateways::InServers, Gateways::Separate]),
        instances: pick(rest, &[Instances::One, Instances::Five]),
        ports: pick(rest, &[Ports::Shared, Ports::Own]),
        racks: pick(rest, &[Racks::Equal, Racks::Different]),
        placement: pick(rest, &[Placement::BesideAgent, Placement::External]),
        protocol: pick(rest, &protocols),
        caller: pick(rest, &callers),
        way: pick(rest, &ways),
        interface: pick(rest, &interfaces),
        line: pick(rest, &[Line::Fast, Line::Thin]),
    };
    let situation = pick(rest, &[Situation::Drained, Situation::FailedOver]);
    (number == 0).then_some((shape, situation))
}

/// The numbers of a setup's values.
fn values((shape, situation): Setup) -> Vec<usize> {
    let digits = [
        shape.way as usize,
        shape.gateways as usize,
        shape.instances as usize,
        shape.ports as usize,
        shape.racks as usize,
        shape.placement as usize,
        shape.protocol as usize,
        shape.caller as usize,
        shape.interface as usize,
        shape.line as usize,
        situation as usize,
    ];
    let numbered = digits.into_iter().enumerate();
    numbered.map(|(place, digit)| 4 * place + digit).collect()
}

/// The pairs of values that a setup tests.
///
/// Most of Causeway's work lies on the way through the gateways, so a pair of other properties counts only
/// there. Datagrams from a machine without an agent need a route instead.
fn pairs((shape, situation): Setup) -> Vec<usize> {
    let values = values((shape, situation));
    let needs_route = [
        4 * PROTOCOL + Protocol::Udp as usize,
        4 * CALLER + Caller::RemoteDns as usize,
    ];
    let mut pairs = Vec::new();
    for (place, first) in values.iter().enumerate() {
        for second in &values[place + 1..] {
            let way = if [*first, *second] == needs_route {
                Way::DeclaredRoute
            } else {
                Way::Gateways
            };
            if place == WAY || shape.way == way {
                pairs.push(first * MAX_VALUES + second);
            }
        }
    }
    pairs
}

#[test]
fn every_possible_pair_of_values_is_drawn() {
    // This takes the values from the shape's fields, so it notices a property that the draw forgets.
    let pairs_of = |setups: Vec<Setup>| {
        let mut pairs = BTreeSet::new();
        for (shape, situation) in setups {
            let text = format!("{situation:?}, {shape:?}");
            let values = Vec::from_iter(text.split(", "));
            for (place, first) in values.iter().enumerate() {
                pairs.extend(values[..place].iter().map(|it| format!("{it}, {first}")));
            }
        }
        pairs
    };
    let all = pairs_of(possible().collect());
    // The properties have these numbers of values. One instance has no different racks.
    let sizes = [2, 1, 2, 2, 2, 2, 2, 4, 3, 4, 4, 2];
    let with_earlier = |place: usize| sizes[place] * sizes[..place].iter().sum::<usize>();
    let count: usize = (0..sizes.len()).map(with_earlier).sum();
    assert_eq!(all.len(), count - 1);

    for seed in 0..3 {
        let drawn = pairs_of(draw(seed));
        let missing = Vec::from_iter(all.difference(&drawn));
        assert!(missing.is_empty(), "seed {seed} lacks {missing:?}");
    }
    assert_eq!(draw(1), draw(1));
    assert_ne!(draw(1), draw(2));
}
