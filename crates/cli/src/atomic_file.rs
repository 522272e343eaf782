//! Files that are replaced as a whole.

use std::fs::{self, File};
use std::io::{self, BufWriter, Write as _};
use std::path::{Path, PathBuf};

/// A file that is written beside its place, and put there once it is whole: until then what was there stays.
pub struct NewFile {
    pub out: BufWriter<File>,
    place: PathBuf,
    /// None where it cannot be beside: the place is a pipe or a device.
    beside: Option<PathBuf>,
}

impl NewFile {
    pub fn write(place: &Path, bytes: &[u8]) -> io::Result<()> {
        let mut new = Self::create(place)?;
        new.out.write_all(bytes)?;
        new.finish()
    }

    pub fn create(place: &Path) -> io::Result<Self> {
        // Behind a link is the file that is meant.
        let place = fs::canonicalize(place).unwrap_or_else(|_| place.to_owned());
        let is_stream = fs::metadata(&place).is_ok_and(|there| !there.is_file());
        let beside = (!is_stream).then(|| {
            let mut name = place.clone().into_os_string();
            name.push(format!(".{}.part", std::process::id()));
            PathBuf::from(name)
        });
        let out = File::create(beside.as_ref().unwrap_or(&place))?;
        Ok(Self {
            out: BufWriter::new(out),
            place,
            beside,
        })
    }

    pub fn finish(mut self) -> io::Result<()> {
        self.out.flush()?;
        if let Some(beside) = &self.beside {
            self.out.get_ref().sync_all()?;
            fs::rename(beside, &self.place)?;
            self.beside = None;
        }
        Ok(())
    }
}

impl Drop for NewFile {
    fn drop(&mut self) {
        if let Some(beside) = &self.beside {
            let _removed = fs::remove_file(beside);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::NewFile;

    #[test]
    fn a_file_stays_until_the_new_one_is_whole() {
        let dir = std::env::temp_dir().join(format!("haltgate-export-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        let place = dir.join("audit.jsonl");
        std::fs::write(&place, "old").unwrap();
        let write = |text: &str| {
            let mut new = NewFile::create(&place).unwrap();
            new.out.write_all(text.as_bytes()).unwrap();
            new
        };
        drop(write("half"));
        assert_eq!(std::fs::read_to_string(&place).unwrap(), "old");
        write("new").finish().unwrap();
        assert_eq!(std::fs::read_to_string(&place).unwrap(), "new");
        assert_eq!(
            std::fs::read_dir(&dir).unwrap().count(),
            1,
            "nothing is left beside it"
        );
        std::fs::remove_dir_all(&dir).unwrap();
    }
}
