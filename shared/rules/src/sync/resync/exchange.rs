//! Messages with which the holder of copies and their owner find differences.
//!
//! The holder reports sums. If a sum differs from the owner's, the owner queries the parts. If a part has few
//! resources, the holder lists them, and the owner sends or deletes the differing ones. The owner decides, because only
//! the owner knows which resources should exist. Neither side keeps state between two messages, so a lost, repeated or
//! late message only costs time.

use serde::{Deserialize, Serialize};
use tiphys_model::SourceUid;

use super::digest::{Digest, Scope};
use super::tree::{Leaf, LeafName, Prefix, Sum, Tree};

/// The holder of copies answers a query for a node with at most this many resources by listing them. For a larger node, it sends
/// the sums of its children.
const MAX_LISTED: u64 = 32;
/// A node with more resources is divided into 256 parts instead of 16.
const WIDE_SPLIT: u64 = 1024;
/// Maximum number of resources that are listed for one node. A report also gets no further nodes once it lists this many in all.
const MAX_LEAVES: usize = 512;
/// Maximum number of nodes in a query or report.
pub const MAX_NODES: usize = 256;
/// A [`Coverage`] with more open queries is given up until the next resync, so that a faulty peer cannot make it grow.
const MAX_AWAITED: usize = 4 * MAX_NODES;

/// A resync message in which the side that holds copies describes those below some nodes of its hash tree to their owner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    pub scope: Scope,
    /// The described nodes, which must not overlap.
    pub nodes: Vec<Node>,
}

/// One node of the holder's tree in a [`Report`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    pub at: Prefix,
    #[serde(flatten)]
    pub sum: Sum,
    /// All copies below the node, if the owner has asked for the node and they are few. With `None`, only the sum is reported,
    /// and the owner asks for details if it differs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leaves: Option<Vec<Leaf>>,
}

impl Report {
    /// Returns true if the report begins a resync, as those made by [`summary`] do.
    pub fn is_summary(&self) -> bool {
        matches!(self.nodes.as_slice(), [node] if node.at == Prefix::root() && node.leaves.is_none())
    }

    /// Returns true if the report asks for a single resource, as those made by [`request`] do.
    pub fn is_request(&self) -> bool {
        let [Node { leaves: Some(leaves), .. }] = self.nodes.as_slice() else { return false };
        matches!(leaves.as_slice(), [leaf] if leaf.digest == Digest::default())
    }
}

/// A resync message in which the owner of the originals asks the side that holds the copies for details of some hash tree nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Query {
    pub scope: Scope,
    /// Nodes whose sums differ.
    pub nodes: Vec<Prefix>,
}

/// Differences between a report and the owner's resources.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Comparison {
    /// Nodes to query next; at most [`MAX_NODES`].
    pub nodes_to_query: Vec<Prefix>,
    /// Resources that are missing or different at the holder.
    pub differing: Vec<LeafName>,
    /// Copies that the holder lists, and for which the owner's tree has no original of that name.
    pub unknown: Vec<Leaf>,
}

impl Comparison {
    /// True if the report shows no difference.
    pub fn is_equal(&self) -> bool {
        self.nodes_to_query.is_empty() && self.differing.is_empty() && self.unknown.is_empty()
    }
}

/// The owner's note of whether a resync has reached all resources. The exchange itself does not depend on it.
#[derive(Clone, Debug, Default)]
pub enum Coverage {
    #[default]
    NotBegun,
    /// The holder has yet to answer the queries for these nodes.
    Awaits(Vec<Prefix>),
    Complete,
}

impl Coverage {
    /// Takes note of a report, and of the nodes that the owner queries in return.
    pub fn record(&mut self, report: &Report, queried: &[Prefix]) {
        // An answer looks like a request if its only copy has no digest, as one that the cluster has rejected.
        let is_awaited = |node: &Node| matches!(&*self, Self::Awaits(awaited) if awaited.contains(&node.at));
        if report.is_request() && !report.nodes.iter().any(is_awaited) {
            return;
        }
        let mut awaited = match self {
            Self::NotBegun | Self::Awaits(_) if report.is_summary() => Vec::new(),
            Self::Awaits(awaited) => std::mem::take(awaited),
            Self::NotBegun | Self::Complete => return,
        };
        // The answer to a query has the queried node, or its children.
        awaited.retain(|asked| !report.nodes.iter().take(MAX_NODES).any(|node| node.at.overlaps(asked)));
        awaited.extend_from_slice(queried);
        *self = match awaited.len() {
            0 => Self::Complete,
            1..=MAX_AWAITED => Self::Awaits(awaited),
            _too_many => Self::NotBegun,
        };
    }
}

/// Returns the holder's first message of a resync, which has the sum of all its copies.
pub fn summary(scope: Scope, held: &Tree) -> Report {
    let root = Prefix::root();
    Report { scope, nodes: vec![Node { sum: held.sum(&root), at: root, leaves: None }] }
}

/// Builds a report that claims one copy to be different, whatever its state. The holder sends it to make the owner send the
/// present state of the original, or its deletion.
pub fn request(scope: Scope, name: LeafName, uid: SourceUid) -> Report {
    let at = name.node();
    let leaf = Leaf { name, uid, digest: Digest::default() };
    let sum = Tree::from_iter([leaf.clone()]).sum(&at);
    Report { scope, nodes: vec![Node { at, sum, leaves: Some(vec![leaf]) }] }
}

/// Returns the holder's response to a query, split into messages of limited size. A node with few copies is answered
/// with their list, and a larger one with the sums of its children.
pub fn answer(held: &Tree, query: &Query) -> Vec<Report> {
    let mut reports = Vec::new();
    let mut nodes: Vec<Node> = Vec::new();
    let mut listed_leaves = 0;
    for asked in disjoint(&query.nodes, |asked| asked) {
        let count = held.sum(asked).count;
        let parts = match count {
            0..=MAX_LISTED => Vec::new(),
            _ => asked.children(if count > WIDE_SPLIT { 2 } else { 1 }),
        };
        if parts.is_empty() {
            // The node has few copies, or cannot be divided.
            let leaves: Vec<Leaf> = held.leaves_below(asked).take(MAX_LEAVES).cloned().collect();
            listed_leaves += leaves.len();
            nodes.push(Node { at: asked.clone(), sum: held.sum(asked), leaves: Some(leaves) });
        }
        for at in parts {
            nodes.push(Node { sum: held.sum(&at), at, leaves: None });
            if nodes.len() >= MAX_NODES {
                reports.push(Report { scope: query.scope, nodes: std::mem::take(&mut nodes) });
            }
        }
        if nodes.len() >= MAX_NODES || listed_leaves >= MAX_LEAVES {
            reports.push(Report { scope: query.scope, nodes: std::mem::take(&mut nodes) });
            listed_leaves = 0;
        }
    }
    if !nodes.is_empty() {
        reports.push(Report { scope: query.scope, nodes });
    }
    reports
}

/// Compares a holder's report with the owner's tree. An invalid report causes no more work than the largest valid one.
pub fn compare(own: &Tree, report: &Report) -> Comparison {
    let mut verdict = Comparison::default();
    for node in disjoint(&report.nodes, |node| &node.at) {
        if own.sum(&node.at) == node.sum {
            continue;
        }
        match &node.leaves {
            Some(leaves) if leaves.len() <= MAX_LEAVES => {
                list_differences(own, &node.at, leaves, &mut verdict);
            }
            _ => verdict.nodes_to_query.push(node.at.clone()),
        }
    }
    verdict
}

/// Returns the first [`MAX_NODES`] nodes, except those that overlap with an earlier one. Repeated nodes thus cause no work.
fn disjoint<T>(nodes: &[T], at: impl Fn(&T) -> &Prefix) -> impl Iterator<Item = &T> {
    nodes.iter().take(MAX_NODES).enumerate().filter_map(move |(number, node)| {
        let overlaps = nodes.iter().take(number).any(|earlier| at(earlier).overlaps(at(node)));
        (!overlaps).then_some(node)
    })
}

fn list_differences(own: &Tree, at: &Prefix, held: &[Leaf], verdict: &mut Comparison) {
    let differing = own.leaves_below(at).filter(|leaf| !held.contains(leaf));
    verdict.differing.extend(differing.map(|leaf| leaf.name.clone()));
    let unknown = held.iter().filter(|leaf| leaf.is_plausible() && own.get(&leaf.name).is_none());
    verdict.unknown.extend(unknown.cloned());
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use tiphys_model::Kind;

    use super::*;

    type Set = BTreeMap<u32, u32>;

    fn leaf(n: u32, content: u32) -> Leaf {
        Leaf {
            name: LeafName { kind: Kind::Application, namespace: String::new(), name: format!("app-{n}") },
            uid: SourceUid(format!("uid-{n}")),
            digest: Digest::of(&[&content.to_be_bytes()]),
        }
    }

    fn tree(set: &Set) -> Tree {
        set.iter().map(|(n, content)| leaf(*n, *content)).collect()
    }

    struct Talk {
        messages: usize,
        bytes: usize,
        differing: Vec<LeafName>,
        unknown: Vec<LeafName>,
    }

    /// Exchanges messages until all differences are found.
    fn talk(held: &Tree, own: &Tree) -> Talk {
        let mut talk = Talk { messages: 0, bytes: 0, differing: Vec::new(), unknown: Vec::new() };
        let mut reports = vec![summary(Scope::Spec, held)];
        while let Some(report) = reports.pop() {
            // Each message is acknowledged.
            talk.messages += 2;
            talk.bytes += serde_json::to_string(&report).unwrap().len();
            let verdict = compare(own, &report);
            talk.differing.extend(verdict.differing);
            talk.unknown.extend(verdict.unknown.into_iter().map(|leaf| leaf.name));
            if !verdict.nodes_to_query.is_empty() {
                let query = Query { scope: report.scope, nodes: verdict.nodes_to_query };
                talk.messages += 2;
                talk.bytes += serde_json::to_string(&query).unwrap().len();
                reports.extend(answer(held, &query));
            }
            assert!(talk.messages < 10_000, "it does not end");
        }
        talk.differing.sort();
        talk.unknown.sort();
        talk
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn exact_differences_are_found(
            both in proptest::collection::btree_map(0_u32..3000, 0_u32..2, 0..1500),
            held_only in proptest::collection::btree_map(3000_u32..3100, 0_u32..2, 0..20),
            own_only in proptest::collection::btree_map(4000_u32..4100, 0_u32..2, 0..20),
            changed in proptest::collection::btree_set(0_u32..3000, 0..20),
        ) {
            let held: Set = both.clone().into_iter().chain(held_only.clone()).collect();
            let mut own: Set = both.into_iter().chain(own_only.clone()).collect();
            let mut differing: Vec<u32> = own_only.keys().copied().collect();
            for n in changed {
                if let Some(content) = own.get_mut(&n) {
                    *content += 5;
                    differing.push(n);
                }
            }
            let names = |numbers: Vec<u32>| {
                let mut names: Vec<LeafName> = numbers.into_iter().map(|n| leaf(n, 0).name).collect();
                names.sort();
                names
            };
            let talk = talk(&tree(&held), &tree(&own));
            prop_assert_eq!(talk.differing, names(differing));
            prop_assert_eq!(talk.unknown, names(held_only.into_keys().collect()));
        }
    }

    #[test]
    fn requested_resource_is_sent_without_difference() {
        let own = tree(&(0..1_000).map(|n| (n, 0)).collect());
        let request = |n| {
            let Leaf { name, uid, .. } = leaf(n, 0);
            let request = request(Scope::Whole, name, uid);
            assert!(request.is_request());
            compare(&own, &request)
        };
        let there = request(7);
        assert_eq!((there.differing, there.unknown.len()), (vec![leaf(7, 0).name], 0));
        let gone = request(1_000);
        assert_eq!((gone.differing.len(), gone.unknown.len()), (0, 1));
        assert!(there.nodes_to_query.is_empty() && gone.nodes_to_query.is_empty());
    }

    #[test]
    fn coverage_is_complete_only_with_the_last_answer() {
        let held = tree(&(0..5_000).map(|n| (n, 0)).collect());
        for own in [held.clone(), tree(&(0..5_000).map(|n| (n, n % 2)).collect())] {
            let mut coverage = Coverage::default();
            let Leaf { name, uid, .. } = leaf(1, 0);
            let mut reports = vec![summary(Scope::Spec, &held), request(Scope::Spec, name, uid)];
            while let Some(report) = reports.pop() {
                assert!(!matches!(coverage, Coverage::Complete));
                let nodes = compare(&own, &report).nodes_to_query;
                coverage.record(&report, &nodes);
                reports.extend(answer(&held, &Query { scope: Scope::Spec, nodes }));
            }
            assert!(matches!(coverage, Coverage::Complete));
        }
    }

    #[test]
    fn answer_that_looks_like_a_request_completes_the_coverage() {
        let held = Tree::from_iter([Leaf { digest: Digest::default(), ..leaf(1, 0) }]);
        let mut coverage = Coverage::default();
        let first = summary(Scope::Spec, &held);
        let nodes = compare(&tree(&Set::new()), &first).nodes_to_query;
        coverage.record(&first, &nodes);

        let answers = answer(&held, &Query { scope: Scope::Spec, nodes });
        assert!(matches!(answers.as_slice(), [only] if only.is_request()));
        coverage.record(&answers[0], &[]);
        assert!(matches!(coverage, Coverage::Complete));
    }

    #[test]
    fn equal_trees_need_two_messages() {
        let set: Set = (0..10_000).map(|n| (n, 0)).collect();
        let talk = talk(&tree(&set), &tree(&set));
        assert_eq!(talk.messages, 2);
        assert!(talk.bytes < 200, "{} bytes", talk.bytes);
    }

    #[test]
    fn single_difference_needs_few_messages() {
        let held: Set = (0..10_000).map(|n| (n, 0)).collect();
        for n in [0, 1, 77, 4096, 9_999] {
            let mut own = held.clone();
            own.insert(n, 1);
            let talk = talk(&tree(&held), &tree(&own));
            assert_eq!(talk.differing.len(), 1);
            assert!(talk.messages <= 3 * 14, "{} messages", talk.messages);
            assert!(talk.bytes <= 64 * 1024, "{} bytes", talk.bytes);
        }
    }

    #[test]
    fn reports_are_bounded_if_everything_differs() {
        let held: Set = (0..5_000).map(|n| (n, 0)).collect();
        let own: Set = (0..5_000).map(|n| (n, 1)).collect();
        let talk = talk(&tree(&held), &tree(&own));
        assert_eq!(talk.differing.len(), 5_000);
        let all = Query { scope: Scope::Spec, nodes: Prefix::root().children(2) };
        for report in answer(&tree(&held), &all) {
            assert!(report.nodes.len() <= MAX_NODES);
            assert!(serde_json::to_string(&report).unwrap().len() < 256 * 1024);
        }
    }

    #[test]
    fn repeated_nodes_are_answered_once() {
        let own = tree(&(0..5_000).map(|n| (n, 0)).collect());
        let root = Prefix::root();
        let nothing = Node { at: root.clone(), sum: Sum::default(), leaves: Some(Vec::new()) };
        let report = Report { scope: Scope::Spec, nodes: vec![nothing; MAX_NODES] };
        assert_eq!(compare(&own, &report).differing.len(), own.len());
        let query = Query { scope: Scope::Spec, nodes: [vec![root.clone(); 100], root.children(1)].concat() };
        let nodes: usize = answer(&own, &query).iter().map(|report| report.nodes.len()).sum();
        assert_eq!(nodes, 256);
    }

    #[test]
    fn false_report_causes_bounded_queries() {
        let own = tree(&(0..100).map(|n| (n, 0)).collect());
        let lie = Node { at: Prefix::root(), sum: Sum { count: u64::MAX, sum: Digest(1) }, leaves: None };
        let report = Report { scope: Scope::Spec, nodes: vec![lie; 100_000] };
        assert!(compare(&own, &report).nodes_to_query.len() <= MAX_NODES);
        let invented: Vec<Leaf> = (0..10_000).map(|n| leaf(n + 500, 0)).collect();
        let lie = Node { at: Prefix::root(), sum: Sum::default(), leaves: Some(invented) };
        let verdict = compare(&own, &Report { scope: Scope::Spec, nodes: vec![lie] });
        assert!(verdict.unknown.is_empty());
        assert_eq!(verdict.nodes_to_query, [Prefix::root()]);
    }
}
