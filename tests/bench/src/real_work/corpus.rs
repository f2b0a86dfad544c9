//! A seeded sample of this machine's files: as an archive for the file server, and as rows of text.

use std::{fs, io::Write, path::PathBuf};

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use rand::{SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};
use walkdir::WalkDir;

/// Larger files are left out, so that no single one decides how well the sample compresses.
const FILE_BYTES_MAX: u64 = 32 << 20;
/// The block size of the guest's file system.
const BLOCK_BYTES: u64 = 4096;
/// The length at which a row ends with its next word. PostgreSQL would compress rows of 2 KiB and more by itself.
const ROW_BYTES: usize = 400;

/// The source of the guest's data.
#[derive(Debug, Clone, Args)]
pub(crate) struct Corpus {
    /// A directory from which the Debian guest's files and text are drawn; may be given several times.
    #[arg(long = "data", default_value = "/usr")]
    directories: Vec<PathBuf>,
    /// The seed of that draw.
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

impl Corpus {
    /// Writes a tar archive of files that together take about `bytes` on a disk.
    pub(super) fn write_files(&self, bytes: u64, output: &mut dyn Write) -> Result<()> {
        let mut archive = tar::Builder::new(output);
        let mut written = 0;
        for (number, (path, size)) in self.shuffled_files()?.iter().enumerate() {
            if written >= bytes {
                break;
            }
            let added = archive.append_path_with_name(path, format!("{}/{number}", number / 1000));
            added.with_context(|| format!("cannot send {}", path.display()))?;
            written += size.next_multiple_of(BLOCK_BYTES);
        }

        self.ensure_enough("files", written, bytes)?;
        Ok(archive.finish()?)
    }

    /// Writes about `bytes` of text in rows without tabs or backslashes, as PostgreSQL's `COPY` reads them.
    pub(super) fn write_rows(&self, bytes: u64, output: &mut dyn Write) -> Result<()> {
        let mut written = 0;
        let mut row = String::new();
        for (path, _) in self.shuffled_files()? {
            let content = fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
            let Some(text) = str::from_utf8(&content).ok().filter(|text| !text.contains('\0')) else { continue };

            let words = text.split(|letter: char| letter.is_whitespace() || letter == '\\');
            for word in words.filter(|word| (1..ROW_BYTES).contains(&word.len())) {
                row.extend([word, " "]);
                if row.len() >= ROW_BYTES {
                    writeln!(output, "{row}")?;
                    written += row.len() as u64;
                    row.clear();
                }
            }
            if written >= bytes {
                break;
            }
        }
        self.ensure_enough("text", written, bytes)
    }

    /// The regular files, with their sizes.
    fn shuffled_files(&self) -> Result<Vec<(PathBuf, u64)>> {
        let mut files = Vec::new();
        for entry in self.directories.iter().flat_map(|directory| WalkDir::new(directory).sort_by_file_name()) {
            let entry = entry.context("cannot list the files of --data")?;
            let metadata = entry.metadata()?;
            if metadata.is_file() && metadata.len() <= FILE_BYTES_MAX {
                files.push((entry.into_path(), metadata.len()));
            }
        }
        files.shuffle(&mut StdRng::seed_from_u64(self.seed));
        Ok(files)
    }

    /// Repeated data would flatter whoever detects it, so too little is an error.
    fn ensure_enough(&self, what: &str, found: u64, wanted: u64) -> Result<()> {
        ensure!(
            found >= wanted,
            "{:?} have {} MiB of {what}, and the guest needs {}; name more directories, each with --data",
            self.directories,
            found >> 20,
            wanted >> 20
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    /// Twenty text files of over 1,000 bytes, and a binary one.
    fn directory() -> TempDir {
        let directory = TempDir::new().unwrap();
        for number in 0..20 {
            fs::write(directory.path().join(number.to_string()), format!("fïle\t{number}\\n\r\n").repeat(200)).unwrap();
        }
        fs::write(directory.path().join("binary"), "binary \0 ".repeat(200)).unwrap();
        directory
    }

    fn rows(directory: &TempDir, seed: u64, bytes: u64) -> Result<String> {
        let mut rows = Vec::new();
        Corpus { directories: vec![directory.path().to_owned()], seed }.write_rows(bytes, &mut rows)?;
        Ok(String::from_utf8(rows)?)
    }

    #[test]
    fn rows_are_plain_text_that_depends_on_the_seed() {
        let directory = directory();
        let first = rows(&directory, 1, 30_000).unwrap();
        assert!(first.len() >= 30_000 && !first.contains(['\t', '\\', '\r', '\0']) && !first.contains("binary"));
        assert!(first.lines().all(|row| (ROW_BYTES..2 * ROW_BYTES).contains(&row.len())));

        assert_eq!(rows(&directory, 1, 30_000).unwrap(), first);
        assert_ne!(rows(&directory, 2, 30_000).unwrap(), first);
    }

    #[test]
    fn too_little_data_is_refused() {
        let error = rows(&directory(), 1, 1 << 20).unwrap_err().to_string();
        assert!(error.contains("0 MiB of text, and the guest needs 1"), "{error}");
    }

    #[test]
    fn archive_has_as_many_files_as_fill_the_disk_space() {
        let directory = directory();
        let mut archive = Vec::new();
        let corpus = Corpus { directories: vec![directory.path().to_owned()], seed: 1 };
        corpus.write_files(5 * BLOCK_BYTES, &mut archive).unwrap();
        assert_eq!(tar::Archive::new(&archive[..]).entries().unwrap().count(), 5);
    }
}
