//! Checks that a history of reads and writes on a single register is linearizable.
//!
//! A history is linearizable if every operation can be given an instant between its invocation and
//! its response, such that each read returns the value of the latest write. The check goes through
//! the invocations and responses in time order, and tracks every state that the register could be
//! in. If no state remains, the history is not linearizable.
//!
//! This is the algorithm of Wing, Gong and Lowe, which Porcupine also uses. Only a few operations
//! are in flight at a time, so one pass over the history is enough, without windows or a time
//! limit.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Instant;

#[derive(Debug, Clone, Copy)]
pub enum Access {
    Write(i64),
    Read(i64),
}

/// An access, and the period from its invocation to its response.
pub type Operation = (Range<Instant>, Access);

/// Returns the first operation that cannot be linearized, or `None` if the history is linearizable.
pub fn find_violation(initial_value: i64, history: &[Operation]) -> Option<&Operation> {
    // An event is a time, whether it is the response or the invocation, and the operation's index.
    let events_for =
        |(index, (span, _)): (usize, &Operation)| [(span.start, false, index), (span.end, true, index)];
    let mut events: Vec<_> = history.iter().enumerate().flat_map(events_for).collect();
    events.sort_unstable();
    // Each possible state is a register value and the in-flight operations that have not taken
    // effect.
    let mut possible_states = BTreeSet::from([(initial_value, BTreeSet::new())]);
    for (_, is_response, index) in events {
        let mut unexplored: Vec<_> = std::mem::take(&mut possible_states).into_iter().collect();
        while let Some((value, mut in_flight)) = unexplored.pop() {
            if !is_response {
                in_flight.insert(index);
            }
            // The state needs no further change after an invocation, or after the response of an
            // operation that has already taken effect.
            if !is_response || !in_flight.contains(&index) {
                possible_states.insert((value, in_flight));
                continue;
            }
            // The returning operation must take effect now, possibly after other in-flight
            // operations. Try each of them next, and discard the orders in which a read would
            // return the wrong value.
            for next in &in_flight {
                let new_value = match history[*next].1 {
                    Access::Write(written) => written,
                    Access::Read(read) if read == value => value,
                    Access::Read(_) => continue,
                };
                unexplored.push((
                    new_value,
                    in_flight.iter().copied().filter(|other| other != next).collect(),
                ));
            }
        }
        if possible_states.is_empty() {
            return Some(&history[index]);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::Access::{Read, Write};

    #[test]
    fn detects_non_linearizable_histories() {
        let cases: [(&[_], bool); 7] = [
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
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        // Each operation above has an invocation time, a response time and an access.
        for (case, is_linearizable) in cases {
            let history: Vec<_> = case
                .iter()
                .map(|(from, to, access)| (at(*from)..at(*to), *access))
                .collect();
            assert_eq!(
                super::find_violation(0, &history).is_none(),
                is_linearizable,
                "{case:?}"
            );
        }
    }
}
