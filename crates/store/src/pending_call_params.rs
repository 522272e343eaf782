//! Stores the parameters of calls that wait for approval.
//!
//! Parameters may be sensitive, so they are never written to the log, the state or a snapshot. Each
//! set is a separate file, which is deleted when the approval is decided.
//!
//! The files are not synced. If a crash loses one, other nodes have a copy, and the agent sends the
//! parameters again when it retries the call.
//!
//! A file also lists the secret values, which the CLI and the console mask after verifying the
//! digest. If they received masked parameters, a compromised node could display one call and obtain
//! approval for another. The file's working directory helps approvers read relative paths, but
//! `info_digest` does not cover it, so the CLI cannot verify it.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use haltgate_decision::params::PARAMS_BYTES_MAX;
use haltgate_decision::params::secret::MarkedParams;
use haltgate_decision::{ApprovalId, Digest, OrganizationId};
use parking_lot::Mutex;

use crate::error::StoreError;

/// The maximum size of the stored parameters of one call, in bytes. It leaves room for the pointers
/// to their secret values.
pub const PENDING_PARAMS_BYTES_MAX: usize = 2 * PARAMS_BYTES_MAX;
/// The limit for one organization on one node. One organization's parameters never evict another's.
const ORGANIZATION_BYTES_MAX: usize = 64 << 20;
/// The limit for the whole node. In addition, an organization may not use more space than remains
/// free, so there is always room for an organization that has stored nothing yet.
const BYTES_MAX: usize = 256 << 20;

/// Identifies one set of parameters that belongs to an approval.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ParamsKind {
    /// The parameters of the original call.
    Call,
    /// The parameters of a successor, which an approver creates by editing the call. Several
    /// approvers can submit edits at once, and each edit is stored before Raft decides which one
    /// takes effect. The digest distinguishes them.
    Successor(Digest),
}

impl ParamsKind {
    /// Returns the kind for a successor with these parameters, or `None` if they have no canonical
    /// digest.
    pub fn successor(params: &[u8]) -> Option<Self> {
        digest(params).map(Self::Successor)
    }

    fn suffix(self) -> String {
        match self {
            Self::Call => "call".to_owned(),
            Self::Successor(digest) => digest.to_string(),
        }
    }
}

/// A handle to the parameters of pending calls on this node.
#[derive(Debug, Clone)]
pub struct PendingParams(Arc<Mutex<Inner>>);

#[derive(Debug)]
struct Inner {
    backend: Backend,
    /// The owner and size of each stored set of parameters.
    index: BTreeMap<(ApprovalId, ParamsKind), IndexEntry>,
    /// The total size of all stored parameters, in bytes.
    total: usize,
    /// The size of each organization's stored parameters, in bytes.
    by_organization: BTreeMap<OrganizationId, usize>,
}

#[derive(Debug)]
struct IndexEntry {
    organization: OrganizationId,
    bytes: usize,
}

#[derive(Debug)]
enum Backend {
    /// Each set of parameters is a file, whose first line is the organization ID.
    Directory(PathBuf),
    Memory(BTreeMap<(ApprovalId, ParamsKind), Vec<u8>>),
}

impl PendingParams {
    /// Opens or creates the directory and indexes its files.
    pub(crate) fn in_directory(dir: PathBuf) -> Result<Self, StoreError> {
        fs::create_dir_all(&dir).map_err(StoreError::io(format!("creating {}", dir.display())))?;
        let mut inner = Inner::new(Backend::Directory(dir.clone()));
        let listing_failed = || StoreError::io(format!("listing {}", dir.display()));
        for entry in fs::read_dir(&dir).map_err(listing_failed())? {
            let path = entry.map_err(listing_failed())?.path();
            match read(&path) {
                Some((key, organization, bytes)) => inner.add_to_index(key, organization, bytes.len()),
                // The file was truncated by a crash, or it was not written by this module.
                None => {
                    fs::remove_file(&path).map_err(StoreError::io(format!("removing {}", path.display())))?
                }
            }
        }
        Ok(Self(Arc::new(Mutex::new(inner))))
    }

    pub(crate) fn in_memory() -> Self {
        Self(Arc::new(Mutex::new(Inner::new(Backend::Memory(BTreeMap::new())))))
    }

    /// Stores parameters. They replace any earlier ones with the same approval and kind, unless
    /// they would exceed a size limit.
    ///
    /// INVARIANT: an intact copy of a call's original parameters is never replaced. No digest covers
    /// the list of secret values, so a repeated call could otherwise reveal or hide a value.
    ///
    /// # Errors
    /// Fails if a size limit would be exceeded or if the file cannot be written.
    pub fn put(
        &self,
        organization: &OrganizationId,
        approval: &ApprovalId,
        kind: ParamsKind,
        bytes: &[u8],
    ) -> Result<(), StoreError> {
        let mut inner = self.0.lock();
        let key = (approval.clone(), kind);
        let replaced = inner.index.get(&key).map_or(0, |entry| entry.bytes);
        let after_put = |used: usize| used.saturating_sub(replaced).saturating_add(bytes.len());
        let organization_bytes = after_put(inner.by_organization.get(organization).copied().unwrap_or(0));
        let free = BYTES_MAX.saturating_sub(after_put(inner.total));
        let exceeds_share = organization_bytes > ORGANIZATION_BYTES_MAX.min(free);
        if bytes.len() > PENDING_PARAMS_BYTES_MAX || (bytes.len() > replaced && exceeds_share) {
            return Err(StoreError::PendingParamsLimit(bytes.len()));
        }
        if kind == ParamsKind::Call && inner.get(&key).as_deref().and_then(digest).is_some() {
            return Ok(());
        }
        inner.remove(&key);
        inner
            .write(&key, organization, bytes)
            .map_err(StoreError::io("storing the parameters of a pending call"))?;
        inner.add_to_index(key, organization.clone(), bytes.len());
        Ok(())
    }

    /// Returns the stored parameters, or `None` if this node does not have them. A crash may have
    /// truncated them, so the caller must verify their digest.
    pub fn get(&self, approval: &ApprovalId, kind: ParamsKind) -> Option<Vec<u8>> {
        self.0.lock().get(&(approval.clone(), kind))
    }

    /// Returns the kinds of parameters that this node stores for an approval.
    pub fn kinds(&self, approval: &ApprovalId) -> Vec<ParamsKind> {
        let inner = self.0.lock();
        // `Call` sorts before every other kind, so the range starts at the approval's first key.
        let keys = inner.index.range((approval.clone(), ParamsKind::Call)..);
        keys.map_while(|((id, kind), _)| (id == approval).then_some(*kind))
            .collect()
    }

    /// Deletes one set of parameters.
    pub fn remove(&self, approval: &ApprovalId, kind: ParamsKind) {
        self.0.lock().remove(&(approval.clone(), kind));
    }

    /// Deletes all parameters for which `keep` returns `false`.
    pub fn retain(&self, mut keep: impl FnMut(&ApprovalId, ParamsKind) -> bool) {
        let mut inner = self.0.lock();
        let mut obsolete: Vec<_> = inner.index.keys().cloned().collect();
        obsolete.retain(|(approval, kind)| !keep(approval, *kind));
        obsolete.iter().for_each(|key| inner.remove(key));
    }
}

impl Inner {
    fn new(backend: Backend) -> Self {
        Self {
            backend,
            index: BTreeMap::new(),
            total: 0,
            by_organization: BTreeMap::new(),
        }
    }

    fn get(&self, key: &(ApprovalId, ParamsKind)) -> Option<Vec<u8>> {
        self.index.get(key)?;
        match &self.backend {
            Backend::Memory(all) => all.get(key).cloned(),
            Backend::Directory(dir) => read(&file_path(dir, key)).map(|(_, _, bytes)| bytes),
        }
    }

    fn write(
        &mut self,
        key: &(ApprovalId, ParamsKind),
        organization: &OrganizationId,
        bytes: &[u8],
    ) -> io::Result<()> {
        match &mut self.backend {
            Backend::Memory(all) => {
                all.insert(key.clone(), bytes.to_vec());
                Ok(())
            }
            Backend::Directory(dir) => {
                let mut text = format!("{organization}\n").into_bytes();
                text.extend_from_slice(bytes);
                let mut options = OpenOptions::new();
                options.create(true).truncate(true).write(true).mode(0o600);
                options.open(file_path(dir, key))?.write_all(&text)
            }
        }
    }

    fn add_to_index(&mut self, key: (ApprovalId, ParamsKind), organization: OrganizationId, bytes: usize) {
        self.total = self.total.saturating_add(bytes);
        let organization_bytes = self.by_organization.entry(organization.clone()).or_default();
        *organization_bytes = organization_bytes.saturating_add(bytes);
        self.index.insert(key, IndexEntry { organization, bytes });
    }

    fn remove(&mut self, key: &(ApprovalId, ParamsKind)) {
        let Some(IndexEntry { organization, bytes }) = self.index.remove(key) else {
            return;
        };
        self.total = self.total.saturating_sub(bytes);
        if let Some(organization_bytes) = self.by_organization.get_mut(&organization) {
            *organization_bytes = organization_bytes.saturating_sub(bytes);
            if *organization_bytes == 0 {
                self.by_organization.remove(&organization);
            }
        }
        match &mut self.backend {
            Backend::Memory(all) => drop(all.remove(key)),
            Backend::Directory(dir) => {
                let path = file_path(dir, key);
                if let Err(error) = fs::remove_file(&path) {
                    tracing::error!(%error, path = %path.display(), "could not delete the parameters of a pending call");
                }
            }
        }
    }
}

/// Returns the digest of stored parameters, or `None` if they have none, as after a truncation.
fn digest(stored: &[u8]) -> Option<Digest> {
    let params = MarkedParams::from_bytes(stored).filter(|params| !params.json.is_empty())?;
    haltgate_decision::params::inspect(&params.json).digest
}

/// Returns `<approval ID>.call` or `<approval ID>.<digest of the successor>` in `dir`.
fn file_path(dir: &Path, (approval, kind): &(ApprovalId, ParamsKind)) -> PathBuf {
    // An approval ID is a safe file name: it has only letters, digits, dots and hyphens, and it
    // does not start with a dot.
    dir.join(format!("{approval}.{}", kind.suffix()))
}

/// Reads a file, and returns its key, its organization and the parameters. Returns `None` if it is
/// unreadable, or if its name or first line is invalid.
fn read(path: &Path) -> Option<((ApprovalId, ParamsKind), OrganizationId, Vec<u8>)> {
    let name = path.file_name()?.to_str()?;
    let (approval, suffix) = name.rsplit_once('.')?;
    let text = fs::read(path).ok()?;
    let end = text.iter().position(|byte| *byte == b'\n')?;
    let (organization, bytes) = text.split_at_checked(end)?;
    let organization = OrganizationId::parse(std::str::from_utf8(organization).ok()?).ok()?;
    let approval = ApprovalId::parse(approval).ok()?;
    // Skip the newline that ends the organization ID.
    let bytes = bytes.get(1..)?;
    let kind = match suffix {
        "call" => ParamsKind::Call,
        digest => ParamsKind::Successor(Digest::from_hex(digest)?),
    };
    Some(((approval, kind), organization, bytes.to_vec()))
}

#[cfg(test)]
mod tests {
    use haltgate_decision::{ApprovalId, OrganizationId};

    use super::{ORGANIZATION_BYTES_MAX, PENDING_PARAMS_BYTES_MAX, ParamsKind, PendingParams};

    fn approval(number: usize) -> ApprovalId {
        ApprovalId::parse(&format!("appr-{number}.x")).unwrap()
    }

    fn organization(name: &str) -> OrganizationId {
        OrganizationId::parse(name).unwrap()
    }

    #[test]
    fn params_survive_restart_until_removed() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().to_owned();
        let acme = organization("acme");
        let pending_params = PendingParams::in_directory(dir.clone()).unwrap();
        pending_params
            .put(&acme, &approval(1), ParamsKind::Call, b"{\"a\":1}\n{}")
            .unwrap();
        let [edit, older] =
            ["{}", "{\"a\":2}"].map(|params| ParamsKind::successor(params.as_bytes()).unwrap());
        pending_params.put(&acme, &approval(1), edit, b"{}").unwrap();
        pending_params
            .put(&acme, &approval(1), older, b"{\"a\":2}")
            .unwrap();
        pending_params
            .put(&acme, &approval(2), ParamsKind::Call, b"")
            .unwrap();
        std::fs::write(dir.join("appr-3.call"), "no line break").unwrap();

        let pending_params = PendingParams::in_directory(dir.clone()).unwrap();
        assert_eq!(
            pending_params.get(&approval(1), ParamsKind::Call).as_deref(),
            Some(b"{\"a\":1}\n{}".as_slice())
        );
        assert_eq!(
            pending_params.get(&approval(2), ParamsKind::Call).as_deref(),
            Some(b"".as_slice())
        );
        assert_eq!(pending_params.get(&approval(3), ParamsKind::Call), None);
        assert_eq!(pending_params.get(&approval(1), edit).unwrap(), b"{}");
        assert_eq!(pending_params.get(&approval(1), older).unwrap(), b"{\"a\":2}");
        assert_eq!(pending_params.kinds(&approval(1)).len(), 3);
        pending_params.remove(&approval(1), older);
        pending_params.remove(&approval(1), ParamsKind::Call);
        pending_params.retain(|approval, _| approval.as_str() == "appr-1.x");
        let names: Vec<_> = std::fs::read_dir(&dir)
            .unwrap()
            .map(|entry| entry.unwrap().file_name())
            .collect();
        assert_eq!(names, [format!("appr-1.x.{}", edit.suffix()).as_str()]);
    }

    #[test]
    fn rejected_replacement_keeps_the_stored_params() {
        let (pending_params, acme) = (PendingParams::in_memory(), organization("acme"));
        let put = |bytes: &[u8]| pending_params.put(&acme, &approval(1), ParamsKind::Call, bytes);
        put(b"{}").unwrap();
        put(&vec![0; PENDING_PARAMS_BYTES_MAX + 1]).unwrap_err();
        assert_eq!(pending_params.get(&approval(1), ParamsKind::Call).unwrap(), b"{}");
    }

    #[test]
    fn original_params_are_replaced_only_if_they_are_damaged() {
        let (pending_params, acme) = (PendingParams::in_memory(), organization("acme"));
        let put = |bytes: &[u8]| {
            pending_params
                .put(&acme, &approval(1), ParamsKind::Call, bytes)
                .unwrap();
            pending_params.get(&approval(1), ParamsKind::Call).unwrap()
        };
        let marked = b"[\"/a\"]\0{\"a\":1}";
        put(b"[\"/a\"]\0{\"a");
        assert_eq!(put(marked), marked);
        assert_eq!(put(b"{\"a\":1}"), marked);
    }

    #[test]
    fn full_organizations_leave_space_for_another() {
        let pending_params = PendingParams::in_memory();
        let (large, mut numbers) = (vec![0; PENDING_PARAMS_BYTES_MAX], 0..);
        let mut put = |name: &str, bytes: &[u8]| {
            let id = approval(numbers.next().unwrap());
            pending_params.put(&organization(name), &id, ParamsKind::Call, bytes)
        };
        for hostile in 0..16 {
            while put(&format!("hostile-{hostile}"), &large).is_ok() {}
        }
        put("acme", &vec![0; 1 << 20]).unwrap();
    }

    #[test]
    fn limits_apply_per_call_and_per_organization() {
        let pending_params = PendingParams::in_memory();
        let (acme, other) = (organization("acme"), organization("other"));
        let large = vec![0; PENDING_PARAMS_BYTES_MAX];
        let fit = ORGANIZATION_BYTES_MAX / PENDING_PARAMS_BYTES_MAX;
        for number in 0..fit {
            pending_params
                .put(&acme, &approval(number), ParamsKind::Call, &large)
                .unwrap();
        }
        assert!(
            pending_params
                .put(&acme, &approval(fit), ParamsKind::Call, b"{}")
                .is_err()
        );
        pending_params
            .put(&other, &approval(fit), ParamsKind::Call, &large)
            .unwrap();
        assert!(
            pending_params
                .put(
                    &other,
                    &approval(fit + 1),
                    ParamsKind::Call,
                    &vec![0; PENDING_PARAMS_BYTES_MAX + 1]
                )
                .is_err()
        );
        pending_params.remove(&approval(0), ParamsKind::Call);
        pending_params
            .put(&acme, &approval(fit + 2), ParamsKind::Call, &large)
            .unwrap();
        // Replacing parameters does not count twice toward the limit.
        pending_params
            .put(&acme, &approval(fit + 2), ParamsKind::Call, &large)
            .unwrap();
    }
}
