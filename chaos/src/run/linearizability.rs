//! Whether what clients wrote into one number and read from it has an order that agrees with when they did.
//!
//! The search of Wing, Gong and Lowe, which porcupine makes too. Few clients are under way at a time, so it goes through
//! a whole run in one sweep, and needs neither windows nor a time limit.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Instant;

#[derive(Debug, Clone, Copy)]
pub enum Access {
    Write(i64),
    Read(i64),
}

/// From its invocation to its answer.
pub type Operation = (Range<Instant>, Access);

/// The first operation for which there is no place in any order.
pub fn misfit(first: i64, history: &[Operation]) -> Option<&Operation> {
    let ends =
        |(place, (span, _)): (usize, &Operation)| [(span.start, false, place), (span.end, true, place)];
    let mut events: Vec<_> = history.iter().enumerate().flat_map(ends).collect();
    events.sort_unstable();
    // What may be so: the number, and which of those under way have not taken effect yet.
    let mut possible = BTreeSet::from([(first, BTreeSet::new())]);
    for (_, returns, place) in events {
        let mut open: Vec<_> = std::mem::take(&mut possible).into_iter().collect();
        while let Some((number, mut waiting)) = open.pop() {
            if !returns {
                waiting.insert(place);
            }
            if !returns || !waiting.contains(&place) {
                possible.insert((number, waiting));
                continue;
            }
            // It has to take effect now, after any of the others.
            for next in &waiting {
                let after = match history[*next].1 {
                    Access::Write(written) => written,
                    Access::Read(read) if read == number => number,
                    Access::Read(_) => continue,
                };
                open.push((
                    after,
                    waiting.iter().copied().filter(|other| other != next).collect(),
                ));
            }
        }
        if possible.is_empty() {
            return Some(&history[place]);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::Access::{Read, Write};

    #[test]
    fn histories_are_told_apart() {
        let rows: [(&[_], bool); 7] = [
            (&[(0, 1, Read(0)), (2, 3, Write(1)), (4, 5, Read(1))], true),
            (&[(0, 1, Write(1)), (2, 3, Read(0))], false),
            (&[(0, 1, Read(1)), (2, 3, Write(1))], false),
            (&[(0, 9, Write(1)), (1, 2, Read(0)), (3, 4, Read(1))], true),
            (&[(0, 9, Write(1)), (1, 2, Read(1)), (3, 4, Read(0))], false),
            (&[(0, 5, Write(1)), (1, 4, Write(2)), (6, 7, Read(1))], true),
            (
                &[
                    (0, 5, Write(1)),
                    (1, 4, Write(2)),
                    (6, 7, Read(1)),
                    (8, 9, Read(2)),
                ],
                false,
            ),
        ];
        let began = Instant::now();
        let at = |seconds| began + Duration::from_secs(seconds);
        for (row, fits) in rows {
            let history: Vec<_> = row
                .iter()
                .map(|(from, to, access)| (at(*from)..at(*to), *access))
                .collect();
            assert_eq!(super::misfit(0, &history).is_none(), fits, "{row:?}");
        }
    }
}
