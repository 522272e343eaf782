//! An append-only Merkle tree over the entry hashes, as defined in RFC 6962, section 2.1.

mod proof;

use minicbor::{Decode, Encode};
pub use proof::{Prover, extends, includes};
use sha2::{Digest as _, Sha256};

/// The right edge of a Merkle tree, which is all that is needed to append leaves and compute the
/// root.
///
/// The leaf data is the entry's 32-byte canonical hash, so a leaf is SHA-256(0x00 ‖ hash) and
/// proofs do not need the entries themselves. The frontier is stored in the replicated state and
/// has at most 64 nodes of 32 bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Frontier {
    /// The number of leaves.
    #[n(0)]
    size: u64,
    /// The roots of the complete subtrees, largest first. There is one for each bit that is set in
    /// `size`.
    #[cbor(n(1), with = "crate::cbor_array")]
    subtrees: Vec<[u8; 32]>,
}

impl Frontier {
    /// Returns the number of entries in the tree.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Appends the canonical hash of the next entry.
    pub fn push(&mut self, entry_hash: &[u8; 32]) {
        self.push_data(entry_hash);
    }

    /// Returns the Merkle tree hash. For an empty tree, it is the SHA-256 hash of the empty string.
    pub fn root(&self) -> [u8; 32] {
        let smallest_first = self.subtrees.iter().rev().copied();
        let root = smallest_first.reduce(|right, left| node_hash(&left, &right));
        root.unwrap_or_else(|| Sha256::digest([]).into())
    }

    /// Rewinds the tree to an earlier state with at most `size` leaves. Only complete subtrees can
    /// be removed, so the result may have fewer leaves than requested. For example, a tree of 22
    /// leaves has subtrees of 16, 4 and 2 leaves, so rewinding it to 19 gives a tree of 16.
    #[must_use]
    pub fn rewind_to(mut self, size: u64) -> Self {
        while self.size > size {
            // Clear the lowest set bit, which stands for the smallest subtree.
            self.size &= self.size - 1;
            self.subtrees.pop();
        }
        self
    }

    fn push_data(&mut self, data: &[u8]) {
        let mut node = leaf_hash(data);
        // Each trailing 1 bit in the size stands for a subtree with as many leaves as `node`. Merge
        // them one by one, like carries in binary addition.
        for _ in 0..self.size.trailing_ones() {
            if let Some(left) = self.subtrees.pop() {
                node = node_hash(&left, &node);
            }
        }
        self.subtrees.push(node);
        self.size = self.size.saturating_add(1);
    }
}

/// Returns the hash of a leaf, SHA-256(0x00 ‖ data).
pub fn leaf_hash(data: &[u8]) -> [u8; 32] {
    Sha256::new()
        .chain_update([0])
        .chain_update(data)
        .finalize()
        .into()
}

/// Returns the hash of an inner node, SHA-256(0x01 ‖ left ‖ right).
pub fn node_hash(left: &[u8; 32], right: &[u8; 32]) -> [u8; 32] {
    Sha256::new()
        .chain_update([1])
        .chain_update(left)
        .chain_update(right)
        .finalize()
        .into()
}

#[cfg(test)]
mod tests {
    use haltgate_decision::hex;

    use super::{Frontier, leaf_hash, node_hash};

    /// The leaves of the Certificate Transparency test vectors.
    pub const LEAVES: [&[u8]; 8] = [
        &[],
        &[0x00],
        &[0x10],
        &[0x20, 0x21],
        &[0x30, 0x31],
        &[0x40, 0x41, 0x42, 0x43],
        &[0x50, 0x51, 0x52, 0x53, 0x54, 0x55, 0x56, 0x57],
        &[
            0x60, 0x61, 0x62, 0x63, 0x64, 0x65, 0x66, 0x67, 0x68, 0x69, 0x6a, 0x6b, 0x6c, 0x6d, 0x6e, 0x6f,
        ],
    ];

    #[test]
    fn roots_match_certificate_transparency_vectors() {
        let roots = [
            "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855",
            "6e340b9cffb37a989ca544e6bb780a2c78901d3fb33738768511a30617afa01d",
            "fac54203e7cc696cf0dfcb42c92a1d9dbaf70ad9e621f4bd8d98662f00e3c125",
            "aeb6bcfe274b70a14fb067a5e5578264db0fa9b51af5e0ba159158f329e06e77",
            "d37ee418976dd95753c1c73862b9398fa2a2cf9b4ff0fdfe8b30cd95209614b7",
            "4e3bbb1f7b478dcfe71fb631631519a3bca12c9aefca1612bfce4c13a86264d4",
            "76e67dadbcdf1e10e1b74ddc608abd2f98dfb16fbce75277b5232a127f2087ef",
            "ddb89be403809e325750d3d263cd78929c2942b7942a34b77e122c9594a74c8c",
            "5dc9da79a70659a9ad559cb701ded9a2ab9d823aad2f4960cfe370eff4604328",
        ];
        let mut frontier = Frontier::default();
        assert_eq!(hex(&frontier.root()), roots[0]);
        for (leaf, root) in LEAVES.iter().zip(&roots[1..]) {
            frontier.push_data(leaf);
            assert_eq!(hex(&frontier.root()), *root, "size {}", frontier.size());
        }
    }

    #[test]
    fn frontier_root_matches_full_tree_at_every_size() {
        fn tree(leaves: &[[u8; 32]]) -> [u8; 32] {
            if leaves.len() == 1 {
                return leaf_hash(&leaves[0]);
            }
            let split = leaves.len().next_power_of_two() / 2;
            node_hash(&tree(&leaves[..split]), &tree(&leaves[split..]))
        }
        let leaves: Vec<[u8; 32]> = (0..130_u8).map(|byte| [byte; 32]).collect();
        let mut frontier = Frontier::default();
        for (index, leaf) in leaves.iter().enumerate() {
            frontier.push(leaf);
            assert_eq!(frontier.root(), tree(&leaves[..=index]), "size {}", index + 1);
            let stored = minicbor::to_vec(&frontier).unwrap();
            assert_eq!(minicbor::decode::<Frontier>(&stored).unwrap(), frontier);
        }
    }
}
