//! Computes the paths to each datacenter: a table of next hops, cheapest first.
//!
//! Direct links are paths of one hop. Relay paths are computed from the neighbours and round trips
//! that each datacenter reports. An edge counts only if both ends report it, so that outdated
//! records of a dead datacenter have no effect. Only direct links are reported, so no relay path
//! leads over another one.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::time::Duration;

/// Assumed cost of an edge between two other datacenters, if neither reports a round trip.
pub const DEFAULT_EDGE_COST: Duration = Duration::from_millis(50);
/// Most neighbours through which routes to one datacenter are kept: the cheapest ones. Without a
/// limit, the table of a hub would grow with the square of the federation.
pub const MAX_FIRST_HOPS: usize = 12;

/// An established direct link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DirectLink<'a> {
    /// Its connection.
    pub conn: u64,
    /// The datacenter at its other end.
    pub datacenter: &'a str,
    /// Smoothed round trip.
    pub rtt: Duration,
}

/// A route to a datacenter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route {
    /// Connection to the next hop.
    pub conn: u64,
    /// Next hop; the target itself if the link is direct.
    pub via: String,
    /// Total round trip.
    pub cost: Duration,
    /// Number of links; 1: direct.
    pub hops: u32,
}

/// Routes to each reachable datacenter, cheapest first, direct before relayed.
pub type Table = BTreeMap<String, Vec<Route>>;

/// Links between other datacenters.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Graph {
    /// Neighbours reported by each datacenter, with the round trip if known.
    pub edges: BTreeMap<String, BTreeMap<String, Option<Duration>>>,
    /// Datacenters that do not relay.
    pub closed: BTreeSet<String>,
}

impl Graph {
    /// A graph without known round trips.
    pub fn unmeasured(neighbours: &BTreeMap<String, BTreeSet<String>>) -> Self {
        let edges = neighbours.iter().map(|(datacenter, near)| {
            (
                datacenter.clone(),
                near.iter().map(|n| (n.clone(), None)).collect(),
            )
        });
        Self {
            edges: edges.collect(),
            closed: BTreeSet::new(),
        }
    }
}

/// The graph in the form in which it is searched: datacenters are numbers, and only edges reported
/// by both ends remain. Built after changes of the graph; the search runs after each change of a
/// round trip.
#[derive(Debug, Default)]
pub struct Topology {
    /// Sorted.
    names: Vec<String>,
    nodes: Vec<Node>,
}

#[derive(Debug, Default, Clone)]
struct Node {
    near: Vec<(usize, Duration)>,
    /// Whether it does not relay.
    closed: bool,
}

/// A path: its cost, its number of links, and the position of its first link in a list.
type Found = (Duration, u32, usize);

impl Topology {
    /// Builds the search form of a graph.
    pub fn of(graph: &Graph) -> Self {
        let names: Vec<String> = graph.edges.keys().cloned().collect();
        let number = |name: &String| names.binary_search(name).ok();
        let node = |(name, edges): (&String, &BTreeMap<String, Option<Duration>>)| {
            let edge = |(to, there): (&String, &Option<Duration>)| {
                let back = graph.edges.get(to)?.get(name)?;
                // If the two ends differ, an update is in flight: assume the higher cost.
                Some((number(to)?, there.max(back).unwrap_or(DEFAULT_EDGE_COST)))
            };
            Node {
                near: edges.iter().filter_map(edge).collect(),
                closed: graph.closed.contains(name),
            }
        };
        let nodes = graph.edges.iter().map(node).collect();
        Self { names, nodes }
    }

    fn number(&self, name: &str) -> Option<usize> {
        self.names
            .binary_search_by(|known| known.as_str().cmp(name))
            .ok()
    }

    /// Computes the table by lowest round trip, without the datacenters of `avoid` (split horizon:
    /// those that a relayed link has passed). No path through a neighbour leads back through us.
    pub fn paths(&self, own: &str, links: &[DirectLink<'_>], avoid: &[String]) -> Table {
        let mut table: Table = BTreeMap::new();
        let mut best: BTreeMap<&str, DirectLink<'_>> = BTreeMap::new();
        for link in links
            .iter()
            .filter(|l| l.datacenter != own && avoid.iter().all(|a| a != l.datacenter))
        {
            table
                .entry(link.datacenter.to_owned())
                .or_default()
                .push(Route {
                    conn: link.conn,
                    via: link.datacenter.to_owned(),
                    cost: link.rtt,
                    hops: 1,
                });
            best.entry(link.datacenter)
                .and_modify(|b| {
                    if link.rtt < b.rtt {
                        *b = *link
                    }
                })
                .or_insert(*link);
        }

        let passed: BTreeSet<usize> = avoid
            .iter()
            .map(String::as_str)
            .chain([own])
            .filter_map(|name| self.number(name))
            .collect();
        let first: Vec<DirectLink<'_>> = best.into_values().collect();
        for (target, found) in self.names.iter().zip(self.search(&first, &passed)) {
            let relayed = found.into_iter().filter(|(_, hops, _)| *hops > 1);
            let routes: Vec<Route> = relayed
                .filter_map(|(cost, hops, position)| {
                    let link = first.get(position)?;
                    Some(Route {
                        conn: link.conn,
                        via: link.datacenter.to_owned(),
                        cost,
                        hops,
                    })
                })
                .collect();
            if !routes.is_empty() {
                table.entry(target.clone()).or_default().extend(routes);
            }
        }

        for routes in table.values_mut() {
            routes.sort_by_key(|route| (route.hops > 1, route.cost, route.hops, route.conn));
        }
        table
    }

    /// For each datacenter, the cheapest path over each of the `first` links, up to
    /// [`MAX_FIRST_HOPS`]. No path passes `passed`, or a datacenter that does not relay. This is
    /// Dijkstra's algorithm from all neighbours at once.
    fn search(&self, first: &[DirectLink<'_>], passed: &BTreeSet<usize>) -> Vec<Vec<Found>> {
        let mut found: Vec<Vec<Found>> = vec![Vec::new(); self.nodes.len()];
        let start = |(position, link): (usize, &DirectLink<'_>)| {
            let at = self.number(link.datacenter)?;
            Some(Reverse(((link.rtt, 1, position), at)))
        };
        let mut queue: BinaryHeap<Reverse<(Found, usize)>> =
            first.iter().enumerate().filter_map(start).collect();

        while let Some(Reverse(((cost, hops, position), at))) = queue.pop() {
            let has_room = |paths: &Vec<Found>| {
                paths.len() < MAX_FIRST_HOPS && paths.iter().all(|path| path.2 != position)
            };
            let Some(paths) = found.get_mut(at).filter(|paths| has_room(paths)) else {
                continue;
            };
            paths.push((cost, hops, position));

            let Some(node) = self.nodes.get(at).filter(|node| !node.closed) else {
                continue;
            };
            for (next, edge) in &node.near {
                if !passed.contains(next) && found.get(*next).is_some_and(has_room) {
                    queue.push(Reverse(((cost + *edge, hops + 1, position), *next)));
                }
            }
        }
        found
    }
}

/// Computes the table of a graph that is searched once. `neighbours`: those that each other
/// datacenter reports.
pub fn table(
    own: &str,
    links: &[DirectLink<'_>],
    neighbours: &BTreeMap<String, BTreeSet<String>>,
) -> Table {
    paths(own, links, &Graph::unmeasured(neighbours), &[])
}

/// [`Topology::paths`] for a graph that is searched once.
pub fn paths(own: &str, links: &[DirectLink<'_>], graph: &Graph, avoid: &[String]) -> Table {
    Topology::of(graph).paths(own, links, avoid)
}

/// Selects the link for the next call: the least busy one of those about as near as the nearest.
/// `links`: round trip and calls in flight; returns the index.
pub fn pick(links: impl Iterator<Item = (Duration, usize)> + Clone) -> Option<usize> {
    let nearest = links.clone().map(|(rtt, _)| rtt).min()?;
    let near_enough = nearest + nearest / 4 + Duration::from_millis(2);
    links
        .enumerate()
        .filter(|(_, (rtt, _))| *rtt <= near_enough)
        .min_by_key(|(_, (_, busy))| *busy)
        .map(|(i, _)| i)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn graph(edges: &[(&str, &[&str])]) -> BTreeMap<String, BTreeSet<String>> {
        edges
            .iter()
            .map(|(s, n)| ((*s).to_owned(), n.iter().map(|n| (*n).to_owned()).collect()))
            .collect()
    }

    /// Edges reported by both ends, with their round trips.
    fn measured(edges: &[(&str, &str, u64)]) -> Graph {
        let mut graph = Graph::default();
        for (a, b, cost) in edges {
            for (from, to) in [(a, b), (b, a)] {
                graph
                    .edges
                    .entry((*from).to_owned())
                    .or_default()
                    .insert((*to).to_owned(), Some(ms(*cost)));
            }
        }
        graph
    }

    fn ms(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    #[test]
    fn direct_before_relayed_and_near_before_far() {
        let links = [
            DirectLink {
                conn: 1,
                datacenter: "b",
                rtt: ms(300),
            },
            DirectLink {
                conn: 2,
                datacenter: "b",
                rtt: ms(200),
            },
            DirectLink {
                conn: 3,
                datacenter: "c",
                rtt: ms(10),
            },
        ];
        let table = table(
            "a",
            &links,
            &graph(&[("b", &["a", "c"]), ("c", &["a", "b"])]),
        );
        let b: Vec<_> = table["b"]
            .iter()
            .map(|route| (route.conn, route.hops))
            .collect();
        assert_eq!(b, [(2, 1), (1, 1), (3, 2)]);
    }

    #[test]
    fn of_many_neighbours_the_cheapest_are_kept() {
        let names: Vec<String> = (0..40).map(|n| format!("n{n:02}")).collect();
        let edges: Vec<(&str, &str, u64)> = names.iter().map(|n| (n.as_str(), "far", 10)).collect();
        let links: Vec<DirectLink<'_>> = (0..)
            .zip(&names)
            .map(|(conn, datacenter)| DirectLink {
                conn,
                datacenter,
                rtt: ms(100 - conn),
            })
            .collect();

        let table = paths("a", &links, &measured(&edges), &[]);
        let first: Vec<u64> = table["far"].iter().map(|route| route.conn).collect();
        assert_eq!(
            first,
            (0..40).rev().take(MAX_FIRST_HOPS).collect::<Vec<_>>()
        );
        assert_eq!(table["far"][0].cost, ms(71));
        assert!(names.iter().all(|name| table[name][0].hops == 1));
    }

    #[test]
    fn a_path_through_two_others() {
        let links = [DirectLink {
            conn: 1,
            datacenter: "b",
            rtt: ms(10),
        }];
        let table = table(
            "a",
            &links,
            &graph(&[("b", &["a", "c"]), ("c", &["b", "d"]), ("d", &["c"])]),
        );
        assert_eq!(
            table["d"],
            [Route {
                conn: 1,
                via: "b".into(),
                cost: ms(10) + DEFAULT_EDGE_COST * 2,
                hops: 3
            }]
        );
    }

    #[test]
    fn an_edge_that_one_end_denies_is_none_and_no_path_comes_back_through_us() {
        let links = [DirectLink {
            conn: 1,
            datacenter: "b",
            rtt: ms(10),
        }];
        let table = table(
            "a",
            &links,
            &graph(&[("b", &["a", "c"]), ("c", &["a"]), ("d", &["a"])]),
        );
        assert!(!table.contains_key("c"), "b says so, c does not");
        assert!(!table.contains_key("d") && !table.contains_key("a"));
    }

    #[test]
    fn the_least_round_trip_wins_over_the_fewest_hops() {
        let links = [
            DirectLink {
                conn: 1,
                datacenter: "b",
                rtt: ms(10),
            },
            DirectLink {
                conn: 2,
                datacenter: "c",
                rtt: ms(20),
            },
        ];
        let graph = measured(&[
            ("a", "b", 10),
            ("a", "c", 20),
            ("b", "z", 200),
            ("c", "d", 20),
            ("d", "z", 20),
        ]);
        let table = paths("a", &links, &graph, &[]);
        let z: Vec<_> = table["z"]
            .iter()
            .map(|route| (route.via.as_str(), route.cost, route.hops))
            .collect();
        assert_eq!(z, [("c", ms(60), 3), ("b", ms(210), 2)]);
    }

    #[test]
    fn visited_datacenters_and_those_that_carry_nothing_are_passed_by() {
        let links = [
            DirectLink {
                conn: 1,
                datacenter: "b",
                rtt: ms(10),
            },
            DirectLink {
                conn: 2,
                datacenter: "c",
                rtt: ms(20),
            },
        ];
        let mut graph = measured(&[
            ("a", "b", 10),
            ("a", "c", 20),
            ("b", "z", 10),
            ("c", "z", 10),
        ]);
        let vias = |graph: &Graph, avoid: &[String]| -> Vec<String> {
            let table = paths("a", &links, graph, avoid);
            table
                .get("z")
                .into_iter()
                .flatten()
                .map(|route| route.via.clone())
                .collect()
        };
        assert_eq!(vias(&graph, &[]), ["b", "c"]);
        assert_eq!(vias(&graph, &["b".to_owned()]), ["c"]);
        assert_eq!(vias(&graph, &["b".to_owned(), "c".to_owned()]), [""; 0]);
        graph.closed.insert("c".into());
        assert_eq!(vias(&graph, &[]), ["b"]);
        // It can still be reached itself.
        assert!(paths("a", &links, &graph, &[]).contains_key("c"));
    }

    #[test]
    fn of_two_words_on_one_edge_the_worse_is_believed() {
        let links = [DirectLink {
            conn: 1,
            datacenter: "b",
            rtt: ms(10),
        }];
        let mut graph = measured(&[("a", "b", 10), ("b", "z", 10)]);
        graph
            .edges
            .get_mut("z")
            .unwrap()
            .insert("b".into(), Some(ms(90)));
        assert_eq!(paths("a", &links, &graph, &[])["z"][0].cost, ms(100));
        graph.edges.get_mut("z").unwrap().insert("b".into(), None);
        assert_eq!(paths("a", &links, &graph, &[])["z"][0].cost, ms(20));
    }

    /// In any graph, the result is as cheap as by trying all paths.
    #[test]
    fn the_search_finds_the_cheapest_path() {
        use rand::rngs::StdRng;
        use rand::{RngExt, SeedableRng};

        for seed in 0..50 {
            let mut rng = StdRng::seed_from_u64(seed);
            let names: Vec<String> = (0..7).map(|n| format!("s{n}")).collect();
            let mut edges = Vec::new();
            for (i, a) in names.iter().enumerate() {
                for b in names
                    .iter()
                    .skip(i + 1)
                    .filter(|_| rng.random_bool(0.4))
                    .collect::<Vec<_>>()
                {
                    edges.push((a.as_str(), b.as_str(), rng.random_range(1..100)));
                }
            }
            let graph = measured(&edges);
            let links = [DirectLink {
                conn: 1,
                datacenter: "s1",
                rtt: ms(10),
            }];
            let found = paths("s0", &links, &graph, &[]);
            // Costs from s1 without s0, relaxed until nothing changes (Bellman-Ford).
            let mut costs = BTreeMap::from([("s1", ms(0))]);
            for _ in 0..names.len() {
                for (a, b, cost) in edges
                    .iter()
                    .flat_map(|(a, b, c)| [(*a, *b, *c), (*b, *a, *c)])
                {
                    if let (Some(from), true) = (costs.get(a).copied(), b != "s0" && a != "s0") {
                        let best = costs.entry(b).or_insert(Duration::MAX);
                        *best = (*best).min(from + ms(cost));
                    }
                }
            }
            let relayed = costs.iter().filter(|(name, _)| **name != "s1");
            let expected: BTreeMap<&str, Duration> = relayed
                .map(|(name, cost)| (*name, *cost + ms(10)))
                .collect();
            let found = found.iter().filter(|(name, _)| *name != "s1");
            let found: BTreeMap<&str, Duration> = found
                .map(|(name, routes)| (name.as_str(), routes[0].cost))
                .collect();
            assert_eq!(found, expected, "seed {seed}");
        }
    }

    #[test]
    fn calls_are_spread_over_near_links_only() {
        assert_eq!(
            pick([(ms(10), 5), (ms(11), 1), (ms(200), 0)].into_iter()),
            Some(1)
        );
        assert_eq!(pick(std::iter::empty()), None);
    }
}
