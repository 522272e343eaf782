//! An in-memory cache of the most recent log entries.
//!
//! The cache makes an entry readable as soon as it is appended, before it has been written. It also
//! lets the node apply and replicate recent entries without reading from disk. An entry is evicted
//! only after it has been written.
//!
//! Three indexes divide the log:
//!
//! ```text
//!            log_start        first_cached          first_unwritten
//!   purged   | on disk only   | on disk and cached  | cached only, up to `last`
//! ```

use std::collections::VecDeque;
use std::fmt;
use std::io;

use openraft::EntryPayload;

use crate::format::type_config::{Entry, LogId};

/// The most recent log entries, and the bounds of the whole log.
pub(crate) struct LogCache {
    entries: VecDeque<Entry>,
    /// The index of the first cached entry, or of the next entry if the cache is empty.
    first_cached: u64,
    /// The approximate total size of `entries`.
    bytes: usize,
    /// The size above which written entries are evicted.
    bytes_max: usize,
    /// Entries below this index are on disk.
    first_unwritten: u64,
    /// The last entry that has been removed from the start of the log.
    purged: Option<LogId>,
    /// The index of the first entry of the log, whether it is cached or not.
    log_start: u64,
    /// The last entry of the log, whether it is cached or not, or `None` if the log is empty.
    last: Option<LogId>,
}

/// Omits the cached entries, of which there can be many.
impl fmt::Debug for LogCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogCache")
            .field("last", &self.last)
            .finish_non_exhaustive()
    }
}

/// Describes how to read a range of entries.
#[derive(Debug)]
pub(crate) struct ReadPlan {
    /// The indexes to read from disk. The range is empty if all entries are cached.
    pub on_disk: std::ops::Range<u64>,
    /// The cached entries that follow, up to the size limit.
    pub memory: Vec<Entry>,
}

impl LogCache {
    /// Creates an empty cache for a stored log that starts at `log_start` and ends with `last`.
    pub fn new(purged: Option<LogId>, log_start: u64, last: Option<LogId>, bytes_max: usize) -> Self {
        let next = last.or(purged).map_or(0, |id| id.index.saturating_add(1));
        Self {
            entries: VecDeque::new(),
            first_cached: next,
            bytes: 0,
            bytes_max,
            first_unwritten: next,
            purged,
            log_start,
            last,
        }
    }

    /// Returns the ID of the last entry, or of the last purged entry if the log is empty.
    pub fn last(&self) -> Option<LogId> {
        self.last.or(self.purged)
    }

    pub fn purged(&self) -> Option<LogId> {
        self.purged
    }

    /// Appends entries to the cache.
    ///
    /// # Errors
    /// Fails if the entries do not directly follow the last one, because the log must not have
    /// holes.
    pub fn append(&mut self, entries: &[Entry]) -> io::Result<()> {
        for entry in entries {
            let index = entry.log_id.index;
            match self.last() {
                Some(last) if last.index.checked_add(1) != Some(index) => {
                    return Err(io::Error::other(format!(
                        "entry {index} does not follow the last log index {}",
                        last.index
                    )));
                }
                Some(_) => {}
                // The log has never had an entry, so this one determines where it starts.
                None => {
                    self.log_start = index;
                    self.first_cached = index;
                    self.first_unwritten = index;
                }
            }
            self.bytes = self.bytes.saturating_add(size(entry));
            self.last = Some(entry.log_id);
            self.entries.push_back(entry.clone());
        }
        Ok(())
    }

    /// Returns the index of the first entry that is not on disk yet.
    pub fn first_unwritten(&self) -> u64 {
        self.first_unwritten
    }

    /// Records that the entries below `until` are on disk, and evicts entries if the cache is too
    /// large.
    pub fn mark_written(&mut self, until: u64) {
        self.first_unwritten = self.first_unwritten.max(until);
        while self.bytes > self.bytes_max && self.first_cached < self.first_unwritten {
            let Some(entry) = self.entries.pop_front() else {
                break;
            };
            self.bytes = self.bytes.saturating_sub(size(&entry));
            self.first_cached = self.first_cached.saturating_add(1);
        }
    }

    /// Removes all entries after `last`, or all entries if `last` is `None`.
    pub fn truncate_after(&mut self, last: Option<LogId>) {
        let first_removed = last.or(self.purged).map_or(0, |id| id.index.saturating_add(1));
        // INVARIANT: New entries at the truncated indexes must not be considered written.
        self.first_unwritten = self.first_unwritten.min(first_removed);
        if self.last.is_none_or(|current| current.index < first_removed) {
            return;
        }
        while self.cache_end() > first_removed.max(self.first_cached) {
            let Some(entry) = self.entries.pop_back() else {
                break;
            };
            self.bytes = self.bytes.saturating_sub(size(&entry));
        }
        if self.entries.is_empty() {
            self.first_cached = first_removed;
        }
        // If the truncation reaches back to the purged entries, the log is now empty.
        self.last = if last > self.purged { last } else { None };
    }

    /// Removes all entries up to and including `upto`.
    pub fn purge(&mut self, upto: LogId) {
        let first_kept = upto.index.saturating_add(1);
        while self.first_cached < first_kept {
            let Some(entry) = self.entries.pop_front() else {
                break;
            };
            self.bytes = self.bytes.saturating_sub(size(&entry));
            self.first_cached = self.first_cached.saturating_add(1);
        }
        // A purge can extend beyond the cached entries, or beyond the whole log after a snapshot
        // has been installed. The next entry then has the index `first_kept`.
        if self.entries.is_empty() && self.first_cached < first_kept {
            self.first_cached = first_kept;
        }
        if self.last.is_some_and(|last| last.index <= upto.index) {
            self.last = None;
            self.first_cached = first_kept;
        }
        self.first_unwritten = self.first_unwritten.max(first_kept);
        self.purged = self.purged.max(Some(upto));
        self.log_start = self.log_start.max(first_kept);
    }

    /// Plans a read of the part of `from..until` that the log contains. `bytes_max` limits only the
    /// cached entries in the plan.
    pub fn plan(&self, from: u64, until: u64, bytes_max: usize) -> ReadPlan {
        let end = self.last.map_or(self.log_start, |id| id.index.saturating_add(1));
        let (from, until) = (from.max(self.log_start), until.min(end));
        if from >= until {
            return ReadPlan {
                on_disk: 0..0,
                memory: Vec::new(),
            };
        }
        let on_disk = from..until.min(self.first_cached).max(from);
        let skip = usize::try_from(from.saturating_sub(self.first_cached)).unwrap_or(usize::MAX);
        let mut bytes = 0_usize;
        let memory = self
            .entries
            .iter()
            .skip(skip)
            .take_while(|entry| {
                // The first entry is returned even if it exceeds the size limit.
                let fits = bytes == 0 || bytes.saturating_add(size(entry)) <= bytes_max;
                bytes = bytes.saturating_add(size(entry));
                entry.log_id.index < until && fits
            })
            .cloned()
            .collect();
        ReadPlan { on_disk, memory }
    }

    /// Returns the index that follows the last cached entry.
    fn cache_end(&self) -> u64 {
        self.first_cached
            .saturating_add(u64::try_from(self.entries.len()).unwrap_or(u64::MAX))
    }
}

/// Returns the approximate size of an entry in bytes.
pub(crate) fn size(entry: &Entry) -> usize {
    const OVERHEAD: usize = 128;
    match &entry.payload {
        EntryPayload::Blank => OVERHEAD,
        EntryPayload::Normal(payload) => payload.bytes().len().saturating_add(OVERHEAD),
        EntryPayload::Membership(membership) => {
            let members = membership.nodes().count();
            members.saturating_add(1).saturating_mul(OVERHEAD)
        }
    }
}
