//! A model of runs, which checks that no stop or label is lost between the sessions of a run
//! (invariant I17 in docs/internals/specification.md).
//!
//! The model learns which sessions form a run from the registrations and their replies, and learns
//! the stops from the audit entries. It never reads the state machine's own rows for runs.

use std::collections::{BTreeMap, BTreeSet};

use haltgate_audit::{Entry, Kind};
use haltgate_decision::{DurationNs, Labels, Timestamp, Verdict};
use haltgate_state_machine::row::{Key, Row};
use haltgate_state_machine::{Applied, Batch, Command, Reply};

use crate::generator::Rows;

/// The documented time after which the labels of an idle run may expire.
const LABEL_RETENTION: DurationNs = DurationNs::from_secs(30 * 24 * 3600);

#[derive(Default)]
pub struct RunOracle {
    /// The scope of each session's run, by the scope of the session.
    run_of: BTreeMap<String, String>,
    runs: BTreeMap<String, RunModel>,
    /// The kinds of stop that have denied a call in another session than the one they were made in,
    /// and `labels` if a session has inherited labels.
    pub carried_over: BTreeSet<&'static str>,
}

#[derive(Default)]
struct RunModel {
    /// The session in which each current stop was made.
    stops: BTreeMap<&'static str, String>,
    /// The labels that the run's open session must have at least.
    labels: Labels,
    /// The time at which the run's latest session ended.
    ended_at: Option<Timestamp>,
}

impl RunOracle {
    /// Learns which runs the sessions of a batch belong to.
    pub fn learn_sessions(&mut self, batch: &Batch, applied: &Applied) {
        for (command, reply) in batch.commands.iter().zip(&applied.replies) {
            if let (Command::Register(register), Reply::Registered(registered)) = (command, reply)
                && let (None, Some(key)) = (&register.resume, &register.session_key)
            {
                let run = format!("org/{}/agent/{}/run/{key}", register.organization, register.agent);
                self.run_of.insert(format!("session/{}", registered.session), run);
            }
        }
    }

    /// Returns the scope of the run if `scope` is a session with a key, and otherwise `scope`.
    pub fn resolve(&self, scope: String) -> String {
        self.run_of.get(&scope).cloned().unwrap_or(scope)
    }

    /// Returns whether two sessions are the same or belong to the same run.
    pub fn is_same_run(&self, one: &str, other: &str) -> bool {
        self.resolve(format!("session/{one}")) == self.resolve(format!("session/{other}"))
    }

    /// Adds an audit entry to the model, and fails if it is an ALLOW in a paused or tripped run.
    /// The main oracle checks halts, using [`resolve`](Self::resolve).
    pub fn check_entry(&mut self, entry: &Entry) -> Result<(), String> {
        let session = &entry.session_id;
        let Some(run) = self.run_of.get(&format!("session/{session}")) else {
            return Ok(());
        };
        let model = self.runs.entry(run.clone()).or_default();
        match entry.kind {
            Kind::SessionPaused => drop(model.stops.insert("pause", session.clone())),
            Kind::SessionUnpaused => drop(model.stops.remove("pause")),
            // The reason `circuit_open` means that the stop belongs to the agent, not to the run.
            Kind::CircuitTripped if entry.reason != "circuit_open" => {
                model.stops.insert("trip", session.clone());
            }
            Kind::CircuitReset => drop(model.stops.remove("trip")),
            Kind::LabelsCleared => model.labels = Labels::default(),
            Kind::SessionEnded => model.ended_at = Some(entry.timestamp),
            Kind::SessionRegistered => {
                let expires_at = model.ended_at.map(|ended_at| ended_at.plus(LABEL_RETENTION));
                if expires_at.is_some_and(|expires_at| entry.timestamp >= expires_at) {
                    model.labels = Labels::default();
                }
                self.carried_over
                    .extend((!model.labels.is_empty()).then_some("labels"));
            }
            Kind::Verdict if entry.verdict == Some(Verdict::Allow) && !model.stops.is_empty() => {
                return Err(format!("a call of {run} was allowed despite {:?}", model.stops));
            }
            Kind::Verdict => {
                let inherited = model.stops.iter().filter(|(_, made_in)| *made_in != session);
                self.carried_over.extend(inherited.map(|(kind, _)| *kind));
            }
            _ => {}
        }
        Ok(())
    }

    /// Checks that each open session has all labels that its run has had since they were last
    /// cleared, and then records its labels.
    pub fn check_labels(&mut self, rows: &Rows) -> Result<(), String> {
        for (key, row) in rows {
            if let (Key::Session(id), Row::Session(session)) = (key, row)
                && session.ended_at.is_none()
                && let Some(run) = self.run_of.get(&format!("session/{id}"))
            {
                let model = self.runs.entry(run.clone()).or_default();
                let labels = session.labels.clone().unwrap_or_default();
                if model
                    .labels
                    .0
                    .iter()
                    .any(|(label, count)| labels.count(label) < *count)
                {
                    return Err(format!(
                        "{run} had the labels [{}], but {id} has [{labels}]",
                        model.labels
                    ));
                }
                model.labels = labels;
            }
        }
        Ok(())
    }
}
