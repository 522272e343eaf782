//! The nonces that a session has used, stored as a sparse bitmap.
//!
//! Sequential nonces need one small row for every 256 calls. Random nonces need one row each, which
//! is no worse than storing them separately.

haltgate_decision::stored! {
    /// A block of 256 consecutive nonces. A nonce identifies one attempt to execute a call. A
    /// session can use it for only one allowed call, which prevents replays.
    #[derive(Copy, Default)]
    pub struct Nonces {
        /// One bit per nonce, which is set if the nonce has been used.
        0 bits: [u64; 4],
    }
}

impl Nonces {
    /// Returns the number of the block that contains a nonce.
    pub const fn block(nonce: u64) -> u64 {
        nonce >> 8
    }

    /// Returns whether the nonce has been used. It must belong to this block.
    pub fn has(&self, nonce: u64) -> bool {
        let (word, bit) = bit_position(nonce);
        self.bits.get(word).is_some_and(|bits| bits & bit != 0)
    }

    /// Marks the nonce as used. It must belong to this block.
    pub fn add(&mut self, nonce: u64) {
        let (word, bit) = bit_position(nonce);
        if let Some(bits) = self.bits.get_mut(word) {
            *bits |= bit;
        }
    }

    /// Forgets that the nonce was used. It must belong to this block.
    pub(crate) fn remove(&mut self, nonce: u64) {
        let (word, bit) = bit_position(nonce);
        if let Some(bits) = self.bits.get_mut(word) {
            *bits &= !bit;
        }
    }
}

/// Returns the index of the 64-bit word that contains a nonce within its block, and the mask of the
/// nonce's bit in that word. Bits 6 and 7 of the nonce select the word, and bits 0 to 5 select the
/// bit.
fn bit_position(nonce: u64) -> (usize, u64) {
    (usize::try_from((nonce >> 6) & 3).unwrap_or(0), 1 << (nonce & 63))
}
