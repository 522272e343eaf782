//! The record of refused identities. The first refusal of an identity is recorded at once; what follows within a second is
//! counted by what it was about and recorded then, so that a flood neither fills the log nor hides behind a decoy.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use cluster::{Node, Priority};
use machine::Command;
use machine::command::{Principal, RecordAuthFailure};
use wire::rpc::Rpc;

/// How long an entry about a refused identity may take to be recorded.
const RECORD: Duration = Duration::from_secs(2);
/// How long refusals are counted before they are recorded.
const GATHER: Duration = Duration::from_secs(1);
/// Identities whose refusals are counted at once.
const IDENTITIES_MAX: usize = 4_096;
/// Things that one identity was refused, each with an entry of its own.
const NAMED_MAX: usize = 32;

/// What was refused, to whom, since its first refusal was recorded.
#[derive(Default)]
pub struct AuthFailureLog(Mutex<HashMap<String, FailureCounts>>);

/// How often an identity was refused what.
#[derive(Debug, Default, PartialEq, Eq)]
struct FailureCounts {
    named: BTreeMap<Refused, u64>,
    /// Refusals of what is not named any more.
    others: u64,
}

/// An RPC, and why it was refused.
type Refused = (&'static str, String);

impl AuthFailureLog {
    /// Has a refusal recorded: now, or counted with those of its second.
    pub fn record(self: &Arc<Self>, node: &Node, by: Principal, rpc: Rpc, why: String) {
        let refused = (rpc.path(), why);
        let name = by.name.clone();
        {
            let mut recent = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            if let Some(gathered) = recent.get_mut(&name) {
                gathered.add(refused);
                return;
            }
            if recent.len() >= IDENTITIES_MAX {
                tracing::warn!(%name, "more identities are refused at once than can be recorded");
                return;
            }
            recent.insert(name.clone(), FailureCounts::default());
        }
        let (refusals, node) = (Arc::clone(self), node.clone());
        tokio::spawn(async move {
            propose(&node, &by, refused).await;
            tokio::time::sleep(GATHER).await;
            let gathered = {
                let mut recent = refusals.0.lock().unwrap_or_else(PoisonError::into_inner);
                recent.remove(&name).unwrap_or_default()
            };
            for refused in gathered.told() {
                propose(&node, &by, refused).await;
            }
        });
    }
}

impl FailureCounts {
    fn add(&mut self, refused: Refused) {
        if let Some(times) = self.named.get_mut(&refused) {
            *times = times.saturating_add(1);
        } else if self.named.len() < NAMED_MAX {
            self.named.insert(refused, 1);
        } else {
            self.others = self.others.saturating_add(1);
        }
    }

    /// One entry for each thing, the last with the count of what has none.
    fn told(self) -> Vec<Refused> {
        let last = self.named.len().saturating_sub(1);
        let named = self.named.into_iter().enumerate();
        let told = named.map(|(place, ((rpc, why), times))| {
            let others = if place == last { self.others } else { 0 };
            let again = match times.saturating_sub(1) {
                0 => String::new(),
                more => format!(" (and {more} more of this)"),
            };
            let others = match others {
                0 => String::new(),
                others => format!(" (and {others} more of others)"),
            };
            (rpc, format!("{why}{again}{others}"))
        });
        told.collect()
    }
}

async fn propose(node: &Node, by: &Principal, (rpc, why): Refused) {
    let refused = RecordAuthFailure {
        by: by.clone(),
        rpc: rpc.to_owned(),
        why,
    };
    let recorded = node.propose(Command::Refused(refused), Priority::Call, RECORD);
    if let Err(error) = recorded.await {
        tracing::warn!(%error, "a refused identity could not be recorded");
    }
}

#[cfg(test)]
mod tests {
    use super::{FailureCounts, NAMED_MAX};

    #[test]
    fn each_thing_is_named_and_all_are_counted() {
        let mut gathered = FailureCounts::default();
        let what = |number: usize| ("Get", format!("session/{number}"));
        for _ in 0..42 {
            gathered.add(what(0));
        }
        for number in 1..NAMED_MAX + 5 {
            gathered.add(what(number));
        }
        let told: Vec<String> = gathered.told().into_iter().map(|(_, why)| why).collect();
        assert_eq!(told.len(), NAMED_MAX);
        assert_eq!(told[0], "session/0 (and 41 more of this)");
        assert_eq!(told[1], "session/1");
        assert_eq!(told[NAMED_MAX - 1], "session/9 (and 5 more of others)");
        assert_eq!(FailureCounts::default().told(), []);
    }
}
