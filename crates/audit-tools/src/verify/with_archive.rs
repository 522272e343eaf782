//! Verifies an archive and an export of the live log as one chain.
//!
//! The export may start anywhere up to the entry after the archive's last one. The entries and seals
//! that both contain must be identical.

use std::fs::File;
use std::io::BufReader;
use std::path::Path;

use haltgate_archive::{Location, ObjectStorage};
use haltgate_audit::Unsealed;
use haltgate_terminal::{file_error, progress};

use super::{ExportChecker, IntegrityReport, TrustedInputs, VERIFY_LABEL};
use crate::archive::{ArchiveReader, Record};
use crate::backup_catalog::BackupCatalog;
use crate::error::ToolError;

pub(super) async fn verify(
    location: &Location,
    export: Option<&Path>,
    trusted: &TrustedInputs,
    mut checker: ExportChecker,
    unsealed: Unsealed,
) -> Result<IntegrityReport, ToolError> {
    let storage = ObjectStorage::open(location)?;
    let open = |path| File::open(path).map(BufReader::new).map_err(file_error(path));
    let mut lines = export.map(open).transpose()?;
    let mut read_export = |checker: &mut ExportChecker| match &mut lines {
        Some(lines) => checker.read_record(lines),
        None => Ok(None),
    };
    let mut exported = read_export(&mut checker)?;
    let (chain_id, export_start) = match (&exported, export) {
        (Some(Record::Entry(first)), _) => (first.chain_id.clone(), first.sequence),
        (_, Some(path)) => {
            return Err(ToolError::NoFirstEntry {
                path: path.to_owned(),
            });
        }
        (_, None) => (select_chain(&storage, trusted, &checker).await?, u64::MAX),
    };
    // A backup writes its manifest after its segments, so list the manifests first.
    let mut backups = BackupCatalog::open(storage.clone()).await?.manifests().await;
    backups.retain(|backup| backup.chain_id == chain_id && backup.first_sequence.is_some());
    let backup = backups.iter().max_by_key(|backup| backup.head_sequence);
    let mut archive = ArchiveReader::open(&storage, &chain_id, trusted.first(), u64::MAX).await?;
    let Some(archived_to) = archive.last_unread() else {
        return Err(ToolError::ChainNotArchived {
            location: location.to_owned(),
            chain_id,
        });
    };

    let bar = progress::entries(VERIFY_LABEL, archived_to);
    let mut exported_to = 0;
    while let Some(record) = archive.read().await? {
        checker.push(&record).map_err(|error| ToolError::InArchive {
            location: location.clone(),
            error: Box::new(error),
        })?;
        let sequence = checker.last_sequence;
        bar.set_position(sequence);
        if sequence >= export_start && exported.is_some() {
            if exported != Some(record) {
                return Err(ToolError::ExportDiffers {
                    sequence,
                    line: checker.line_number,
                });
            }
            (exported, exported_to) = (read_export(&mut checker)?, sequence);
        }
    }

    // Only the export or a backup's manifest can show that the newest segments are missing.
    let after_backup = backup.map(|backup| backup.sealed_to().saturating_add(1));
    if let Some(next) = export.map(|_| export_start).max(after_backup)
        && next > archived_to.saturating_add(1)
    {
        return Err(archive.missing_segment_error(next));
    }
    if exported.is_none() {
        checker.keys_as_of = exported_to;
    }
    while let Some(record) = exported {
        checker.push(&record)?;
        exported = read_export(&mut checker)?;
    }
    if let (Some(backup), None) = (backup, export) {
        for entry in backup
            .unsealed_entries()?
            .into_iter()
            .filter(|entry| entry.sequence > archived_to)
        {
            checker.push(&Record::Entry(Box::new(entry)))?;
        }
    }
    Ok(IntegrityReport {
        archived_to: Some(archived_to),
        ..checker.finish(unsealed)?
    })
}

/// Returns the chain that the options refer to, or else the only chain in the archive.
async fn select_chain(
    storage: &ObjectStorage,
    trusted: &TrustedInputs,
    checker: &ExportChecker,
) -> Result<String, ToolError> {
    let of_checkpoint = trusted
        .checkpoint
        .as_ref()
        .map(|checkpoint| checkpoint.chain_id.as_str());
    if let Some(chain_id) = trusted
        .chain
        .as_deref()
        .or(of_checkpoint)
        .or(checker.restores.expected_chain())
    {
        return Ok(chain_id.to_owned());
    }
    let location = storage.location();
    match storage.chains().await?.as_slice() {
        [only] => Ok(only.clone()),
        [] => Err(ToolError::EmptyArchive {
            location: location.to_owned(),
        }),
        several => Err(ToolError::SeveralChains {
            location: location.to_owned(),
            chains: several.join(", "),
        }),
    }
}
