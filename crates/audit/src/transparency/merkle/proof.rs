//! Inclusion and consistency proofs (RFC 6962, section 2.1).
//!
//! An inclusion proof shows that a tree contains a leaf. A consistency proof shows that a tree is
//! an older tree with more leaves appended. Both list the sibling hashes on the path from a subtree
//! to the root, so they share one implementation. The path starts at the leaf for an inclusion
//! proof, and at the last complete subtree of the old tree for a consistency proof.
//!
//! A node is identified by the range of leaves below it. For example, in a tree of 7 leaves, the
//! inclusion proof for leaf 3 consists of the hashes of `2..3`, `0..2` and `4..7`.

use std::ops::Range;

use super::{Frontier, leaf_hash, node_hash};

type Hash = [u8; 32];

/// Builds a proof from a stream of leaves without storing them.
#[derive(Debug)]
pub struct Prover {
    /// The tree of all leaves seen so far.
    tree: Frontier,
    /// One item for each hash in the proof: the range of leaves that the hash covers, and a tree of
    /// the leaves in that range that have been pushed so far.
    parts: Vec<(Range<u64>, Frontier)>,
}

impl Prover {
    /// Starts a proof that the leaf at the zero-based `index` is in the tree of `size` leaves.
    pub fn inclusion(index: u64, size: u64) -> Self {
        let ranges = siblings(&(index..index.saturating_add(1)), size);
        Self::resume(Frontier::default(), ranges)
    }

    /// Starts a proof that the tree of `size` leaves extends the tree of `old_size` leaves.
    ///
    /// `known` is an earlier state of the tree. If it has at most `old_size` leaves, the prover
    /// resumes from it and those leaves need not be pushed.
    pub fn consistency(old_size: u64, size: u64, known: Frontier) -> Self {
        let mut ranges = Vec::new();
        if (1..size).contains(&old_size) {
            let last = last_subtree(old_size);
            // If this subtree is the whole old tree, the verifier already has its hash.
            ranges.extend((last.start > 0).then(|| last.clone()));
            ranges.extend(siblings(&last, size));
        }
        let tree = Some(known).filter(|known| known.size <= old_size);
        Self::resume(tree.unwrap_or_default(), ranges)
    }

    /// Creates a prover for these leaf ranges that resumes from `tree`. Each range starts with the
    /// subtrees of `tree` that lie inside it.
    fn resume(tree: Frontier, ranges: Vec<Range<u64>>) -> Self {
        let part = |range: Range<u64>| {
            // The number of leaves in this range that `tree` already contains.
            let size = tree.size.clamp(range.start, range.end) - range.start;
            // A tree has one subtree for each bit that is set in its size. Skip the subtrees that
            // cover the leaves before the range, and take those that cover the next `size` leaves.
            let positions = range.start.count_ones()..range.start.count_ones() + size.count_ones();
            let inside = (0..)
                .zip(&tree.subtrees)
                .filter(|(position, _)| positions.contains(position));
            let subtrees = inside.map(|(_, hash)| *hash).collect();
            (range, Frontier { size, subtrees })
        };
        Self {
            parts: ranges.into_iter().map(part).collect(),
            tree,
        }
    }

    /// Returns the tree of the leaves seen so far.
    pub fn tree(&self) -> &Frontier {
        &self.tree
    }

    /// Appends the hash of the next entry.
    pub fn push(&mut self, leaf: &[u8]) {
        let index = self.tree.size;
        if let Some((_, part)) = self.parts.iter_mut().find(|(range, _)| range.contains(&index)) {
            part.push_data(leaf);
        }
        self.tree.push_data(leaf);
    }

    /// Returns the proof, or `None` if the leaves do not result in the expected `root`.
    pub fn proof(&self, root: &Hash) -> Option<Vec<Hash>> {
        (self.tree.root() == *root).then(|| self.parts.iter().map(|(_, part)| part.root()).collect())
    }
}

/// Verifies that the tree with this size and root contains `leaf` at `index`.
pub fn includes((size, root): (u64, Hash), index: u64, leaf: &[u8], proof: &[Hash]) -> bool {
    index < size
        && hash_to_root(&(index..index + 1), leaf_hash(leaf), size, proof)
            .is_some_and(|(_, computed_root)| computed_root == root)
}

/// Verifies that the tree with this size and root has the old tree as a prefix.
pub fn extends((size, root): (u64, Hash), (old_size, old_root): (u64, Hash), proof: &[Hash]) -> bool {
    if old_size >= size {
        return proof.is_empty() && (old_size, old_root) == (size, root);
    }
    if old_size == 0 {
        return proof.is_empty();
    }
    // The proof starts with the hash of the old tree's last subtree, unless that subtree is the
    // whole old tree.
    let start = if old_size.is_power_of_two() {
        Some((&old_root, proof))
    } else {
        proof.split_first()
    };
    start.and_then(|(hash, rest)| hash_to_root(&last_subtree(old_size), *hash, size, rest))
        == Some((old_root, root))
}

/// Combines a subtree's hash with the sibling hashes in `proof`, up to the root. Returns `None` if
/// the proof has the wrong length.
///
/// The result has two roots. The first uses only the siblings on the left, so it is the root of the
/// smaller tree that ends with the subtree. The second is the root of the whole tree.
fn hash_to_root(subtree: &Range<u64>, hash: Hash, size: u64, proof: &[Hash]) -> Option<(Hash, Hash)> {
    let siblings = siblings(subtree, size);
    if siblings.len() != proof.len() {
        return None;
    }
    let (mut prefix_root, mut full_root) = (hash, hash);
    for (sibling, sibling_hash) in siblings.iter().zip(proof) {
        if sibling.start < subtree.start {
            prefix_root = node_hash(sibling_hash, &prefix_root);
            full_root = node_hash(sibling_hash, &full_root);
        } else {
            full_root = node_hash(&full_root, sibling_hash);
        }
    }
    Some((prefix_root, full_root))
}

/// Returns the leaf range of the last and smallest complete subtree of a nonempty tree. For
/// example, it is `4..6` for 6 leaves.
fn last_subtree(size: u64) -> Range<u64> {
    size & (size - 1)..size
}

/// Returns the leaf range of each sibling on the path from a subtree to the root.
fn siblings(subtree: &Range<u64>, size: u64) -> Vec<Range<u64>> {
    let (mut node, mut ranges) = (0..size, Vec::new());
    while node != *subtree && node.end - node.start > 1 {
        // Descend from the root. The left child's size is the largest power of two below the node's
        // size.
        let middle = node.start + (1 << (node.end - node.start - 1).ilog2());
        if subtree.start < middle {
            ranges.push(middle..node.end);
            node.end = middle;
        } else {
            ranges.push(node.start..middle);
            node.start = middle;
        }
    }
    ranges.reverse();
    ranges
}

#[cfg(test)]
mod tests {
    use super::{Frontier, Hash, Prover, extends, includes};
    use crate::transparency::merkle::tests::LEAVES;

    fn leaf(index: u64) -> Vec<u8> {
        LEAVES
            .get(usize::try_from(index).unwrap())
            .map_or(index.to_be_bytes().into(), |item| item.to_vec())
    }

    fn tree(size: u64) -> Frontier {
        let mut tree = Frontier::default();
        (0..size).for_each(|index| tree.push_data(&leaf(index)));
        tree
    }

    /// Returns the size and root of the tree of `size` leaves.
    fn head(size: u64) -> (u64, Hash) {
        (size, tree(size).root())
    }

    fn proof(mut prover: Prover, size: u64) -> Vec<Hash> {
        (prover.tree().size()..size).for_each(|index| prover.push(&leaf(index)));
        assert_eq!(prover.proof(&[0; 32]), None);
        prover.proof(&tree(size).root()).unwrap()
    }

    /// The test compares the first six bytes of each hash.
    #[test]
    fn proofs_match_certificate_transparency_vectors() {
        let prefixes = |prover, size| {
            Vec::from_iter(
                proof(prover, size)
                    .iter()
                    .map(|item| haltgate_decision::hex(&item[..6])),
            )
            .join(" ")
        };
        for (index, size, hashes) in [
            (0, 1, ""),
            (0, 2, "96a296d224f2"),
            (1, 2, "6e340b9cffb3"),
            (2, 3, "fac54203e7cc"),
            (1, 5, "6e340b9cffb3 5f083f0a1a33 bc1a0643b12e"),
            (0, 8, "96a296d224f2 5f083f0a1a33 6b47aaf29ee3"),
            (5, 8, "bc1a0643b12e ca854ea128ed d37ee418976d"),
        ] {
            assert_eq!(prefixes(Prover::inclusion(index, size), size), hashes);
        }
        for (old, size, hashes) in [
            (1, 1, ""),
            (1, 8, "96a296d224f2 5f083f0a1a33 6b47aaf29ee3"),
            (2, 5, "5f083f0a1a33 bc1a0643b12e"),
            (6, 8, "0ebc5d3437fb ca854ea128ed d37ee418976d"),
        ] {
            assert_eq!(prefixes(Prover::consistency(old, size, tree(0)), size), hashes);
        }
    }

    #[test]
    fn proof_nodes_match_the_rfc_6962_example() {
        let nodes = |prover: Prover| format!("{:?}", Vec::from_iter(prover.parts.iter().map(|item| &item.0)));
        assert_eq!(
            [0, 3, 4, 6].map(|index| nodes(Prover::inclusion(index, 7))),
            [
                "[1..2, 2..4, 4..7]",
                "[2..3, 0..2, 4..7]",
                "[5..6, 6..7, 0..4]",
                "[4..6, 0..4]"
            ]
        );
        assert_eq!(
            [3, 4, 6].map(|old| nodes(Prover::consistency(old, 7, tree(0)))),
            ["[2..3, 3..4, 0..2, 4..7]", "[4..7]", "[4..6, 6..7, 0..4]"]
        );
    }

    fn assert_only_exact_proof_verifies(proof: &[Hash], verifies: impl Fn(&[Hash]) -> bool) {
        assert!(verifies(proof) && !verifies(&[proof, &[[0; 32]]].concat()));
        for index in 0..proof.len() {
            let mut changed = proof.to_vec();
            changed[index][0] ^= 1;
            assert!(!verifies(&changed) && !verifies(&proof[..index]));
        }
    }

    #[test]
    fn proofs_verify_and_modified_proofs_fail() {
        for (old, size) in (1..=19).flat_map(|size| (1..=size).map(move |old| (old, size))) {
            let (new, last) = (head(size), leaf(old - 1));
            let path = proof(Prover::inclusion(old - 1, size), size);
            assert_only_exact_proof_verifies(&path, |path| includes(new, old - 1, &last, path));
            assert!(!includes(new, old, &last, &path) && !includes(new, old - 1, b"other", &path));

            let path = proof(Prover::consistency(old, size, tree(0)), size);
            assert_only_exact_proof_verifies(&path, |path| extends(new, head(old), path));
            assert!(!extends(new, (old, [0; 32]), &path) && !extends((size, [0; 32]), head(old), &path));
            assert_eq!(extends(head(old), new, &[]), old == size);
            assert!(!extends((u64::MAX, new.1), (u64::MAX - old, new.1), &path));
            for known in 1..=old + 1 {
                assert_eq!(proof(Prover::consistency(old, size, tree(known)), size), path);
            }
        }
        assert_only_exact_proof_verifies(&[], |path| extends(head(3), head(0), path));
    }

    #[test]
    fn rewinding_drops_complete_subtrees() {
        for (size, expected_size) in [(23, 22), (22, 22), (21, 20), (19, 16), (16, 16), (15, 0)] {
            assert_eq!(tree(22).rewind_to(size), tree(expected_size));
        }
    }
}
