//! Hash tree of a set of resources: if two nodes have equal sums, the resources below them are equal.
//!
//! The position of a resource is the hash of its name, a number of 128 bits, so the tree has the same shape on both
//! sides. A node is a prefix of hexadecimal digits. Its sum adds up the hashes of the resources below it, so it is
//! independent of their order, and nodes do not have to be stored.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use tiphys_model::{Kind, SourceUid};

use super::digest::Digest;

/// Longest name of a Kubernetes object.
const LONGEST_NAME: usize = 253;

/// One resource in the tree, under the name that it has on its owner's side.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Leaf {
    #[serde(flatten)]
    pub name: LeafName,
    /// UID of the original.
    pub uid: SourceUid,
    pub digest: Digest,
}

/// Kind, namespace and name of a resource on its owner's side.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LeafName {
    pub kind: Kind,
    /// The namespace is left empty if both sides know it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub namespace: String,
    pub name: String,
}

impl LeafName {
    /// Returns the node that contains only this resource.
    pub fn node(&self) -> Prefix {
        Prefix(format!("{:032x}", self.position()))
    }

    fn position(&self) -> u128 {
        Digest::of(&[self.kind.as_str().as_bytes(), self.namespace.as_bytes(), self.name.as_bytes()]).0
    }
}

impl Leaf {
    /// Returns false if the name or UID is longer than any API server accepts. Such leaves are ignored, because the principal
    /// lists unknown copies in a ConfigMap of limited size.
    pub(super) fn is_plausible(&self) -> bool {
        [&self.name.namespace, &self.name.name, &self.uid.0].iter().all(|text| text.len() <= LONGEST_NAME)
    }

    fn hash(&self) -> u128 {
        let place = self.name.position().to_be_bytes();
        Digest::of(&[&place, self.uid.0.as_bytes(), &self.digest.0.to_be_bytes()]).0
    }
}

/// A node of the hash tree, named by 0 to 32 hexadecimal digits. It contains the resources whose hashed names begin with these
/// digits, so the empty prefix is the root.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct Prefix(String);

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a node is named by 0 to 32 hexadecimal digits in lower case")]
pub struct InvalidPrefix;

impl Prefix {
    pub fn root() -> Self {
        Self::default()
    }

    /// Returns all nodes below this one that have `digits` more digits, even those without resources. The list is empty if they
    /// would have more than 32 digits.
    pub fn children(&self, digits: usize) -> Vec<Self> {
        if self.0.len() + digits > 32 {
            return Vec::new();
        }
        (0..1_usize << (4 * digits)).map(|n| Self(format!("{}{n:0digits$x}", self.0))).collect()
    }

    /// True if one node contains the other.
    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        self.0.starts_with(&other.0) || other.0.starts_with(&self.0)
    }

    /// Returns the positions of the resources below this node: all numbers that begin with its digits.
    fn positions(&self) -> RangeInclusive<u128> {
        let prefix = u128::from_str_radix(&self.0, 16).unwrap_or(0);
        let free_bits = 4 * (32 - self.0.len()) as u32;
        // A shift by all 128 bits overflows, and means zero.
        let first = prefix.checked_shl(free_bits).unwrap_or(0);
        let free_mask = u128::MAX.checked_shr(128 - free_bits).unwrap_or(0);
        first..=first | free_mask
    }
}

impl fmt::Display for Prefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl TryFrom<String> for Prefix {
    type Error = InvalidPrefix;

    fn try_from(text: String) -> Result<Self, InvalidPrefix> {
        let is_digit = |byte: u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte);
        if text.len() <= 32 && text.bytes().all(is_digit) { Ok(Self(text)) } else { Err(InvalidPrefix) }
    }
}

/// The number and the combined hash of the resources below one node. If both sides have the same `Sum`, they agree on all of
/// these.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sum {
    pub count: u64,
    /// The sum of the resources' hashes, modulo 2^128.
    pub sum: Digest,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Tree {
    /// Each leaf and its hash, by the leaf's position.
    leaves: BTreeMap<u128, (Leaf, u128)>,
}

impl FromIterator<Leaf> for Tree {
    fn from_iter<I: IntoIterator<Item = Leaf>>(leaves: I) -> Self {
        Self::of(&mut leaves.into_iter())
    }
}

impl Tree {
    /// Builds the tree. This is not generic, because collecting into a map adds a copy of the sorting code to the binary for
    /// each type of iterator.
    fn of(leaves: &mut dyn Iterator<Item = Leaf>) -> Self {
        let entry = |leaf: Leaf| {
            let hash = leaf.hash();
            (leaf.name.position(), (leaf, hash))
        };
        Self { leaves: leaves.map(entry).collect() }
    }

    pub fn sum(&self, node: &Prefix) -> Sum {
        self.leaves.range(node.positions()).fold(Sum::default(), |sum, (_, (_, hash))| Sum {
            count: sum.count + 1,
            sum: Digest(sum.sum.0.wrapping_add(*hash)),
        })
    }

    pub fn leaves_below(&self, node: &Prefix) -> impl Iterator<Item = &Leaf> {
        self.leaves.range(node.positions()).map(|(_, (leaf, _))| leaf)
    }

    pub fn get(&self, name: &LeafName) -> Option<&Leaf> {
        self.leaves.get(&name.position()).map(|(leaf, _)| leaf).filter(|leaf| leaf.name == *name)
    }

    pub fn len(&self) -> usize {
        self.leaves.len()
    }

    pub fn is_empty(&self) -> bool {
        self.leaves.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    pub(crate) fn leaf(n: u32, content: u32) -> Leaf {
        Leaf {
            name: LeafName { kind: Kind::Application, namespace: String::new(), name: format!("app-{n}") },
            uid: SourceUid(format!("uid-{n}")),
            digest: Digest::of(&[&content.to_be_bytes()]),
        }
    }

    proptest! {
        #[test]
        fn sum_of_node_equals_sum_of_children(
            names in proptest::collection::btree_set(0_u32..1000, 0..60), digits in 1_usize..3,
        ) {
            let tree: Tree = names.iter().map(|n| leaf(*n, 0)).collect();
            let parts = Prefix::root().children(digits).iter().map(|child| tree.sum(child)).fold(
                Sum::default(),
                |sum, part| Sum { count: sum.count + part.count, sum: Digest(sum.sum.0.wrapping_add(part.sum.0)) },
            );
            prop_assert_eq!(parts, tree.sum(&Prefix::root()));
        }

        #[test]
        fn sums_are_equal_only_for_equal_sets(
            one in proptest::collection::btree_map(0_u32..40, 0_u32..3, 0..20),
            other in proptest::collection::btree_map(0_u32..40, 0_u32..3, 0..20),
        ) {
            let tree = |set: &BTreeMap<u32, u32>| -> Tree { set.iter().map(|(n, c)| leaf(*n, *c)).collect() };
            let equal = tree(&one).sum(&Prefix::root()) == tree(&other).sum(&Prefix::root());
            prop_assert_eq!(equal, one == other);
        }
    }

    #[test]
    fn children_cover_all_positions_once() {
        let whole = Prefix::root().positions();
        assert_eq!((*whole.start(), *whole.end()), (0, u128::MAX));
        let deepest = Prefix::try_from("f".repeat(32)).unwrap();
        assert_eq!((*deepest.positions().start(), *deepest.positions().end()), (u128::MAX, u128::MAX));
        assert!(deepest.children(1).is_empty());
        let mut next = 0_u128;
        for node in Prefix::root().children(2) {
            assert_eq!(*node.positions().start(), next);
            next = node.positions().end().wrapping_add(1);
        }
        assert_eq!(next, 0, "the last node ends where the space does");
    }

    #[test]
    fn invalid_prefix_is_refused() {
        for bad in ["g", "A", " ", "0x", &"0".repeat(33)] {
            assert_eq!(Prefix::try_from(bad.to_owned()), Err(InvalidPrefix), "{bad:?}");
        }
    }
}
