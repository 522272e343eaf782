//! Atomic file replacement: write a temporary file, then rename it over the destination.

use std::fs::{self, File, Permissions};
use std::io::{self, BufWriter, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use tempfile::TempPath;

/// A file that replaces its destination only when [`Self::finish`] is called. Dropping it earlier
/// leaves the destination unchanged.
#[derive(Debug)]
pub struct AtomicFile {
    /// The writer for the new contents.
    pub out: BufWriter<File>,
    destination: PathBuf,
    /// `None` if the destination is a pipe or a device, which is written directly.
    temporary: Option<TempPath>,
}

impl AtomicFile {
    /// Replaces the file at `path` with `bytes`.
    pub fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
        let mut file = Self::create(path)?;
        file.out.write_all(bytes)?;
        file.finish()
    }

    /// Like [`Self::write`], but the file has the given permissions before it has any contents.
    pub fn write_with_mode(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
        let mut file = Self::create(path)?;
        file.out.get_ref().set_permissions(Permissions::from_mode(mode))?;
        file.out.write_all(bytes)?;
        file.finish()
    }

    /// Starts writing a replacement for the file at `path`.
    pub fn create(path: &Path) -> io::Result<Self> {
        // Replace the target of a symbolic link, not the link itself.
        let destination = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        let (file, temporary) = if fs::metadata(&destination).is_ok_and(|metadata| !metadata.is_file()) {
            (File::create(&destination)?, None)
        } else {
            // As with `File::create`, the umask determines the final permissions.
            let (file, temporary) = tempfile::Builder::new()
                .suffix(".part")
                .permissions(Permissions::from_mode(0o666))
                .tempfile_in(destination.parent().unwrap_or(Path::new(".")))?
                .into_parts();
            (file, Some(temporary))
        };
        Ok(Self {
            out: BufWriter::new(file),
            destination,
            temporary,
        })
    }

    /// Syncs the new contents and replaces the destination.
    pub fn finish(mut self) -> io::Result<()> {
        self.out.flush()?;
        if let Some(temporary) = self.temporary {
            self.out.get_ref().sync_all()?;
            temporary.persist(&self.destination)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::AtomicFile;

    #[test]
    fn destination_is_replaced_only_by_finish() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.jsonl");
        std::fs::write(&path, "old").unwrap();
        let write = |text: &str| {
            let mut file = AtomicFile::create(&path).unwrap();
            file.out.write_all(text.as_bytes()).unwrap();
            file
        };
        drop(write("half"));
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "old");
        write("new").finish().unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "new");
        assert_eq!(
            std::fs::read_dir(&dir).unwrap().count(),
            1,
            "a temporary file was left behind"
        );
    }
}
