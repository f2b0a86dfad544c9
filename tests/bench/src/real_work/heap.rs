//! A key-value store in the guest's memory, as Redis or a JVM would have one: real text that is on no disk.

use anyhow::{Result, ensure};

use super::{Corpus, pipe_to_guest, run_in_guest};
use crate::testbed::BenchTestbed;

const TEXT_BYTES: u64 = 400 << 20;
/// Reads rows into a hash table, and then stays in the background, where it writes the table's checksum to each reader
/// of a pipe.
const PROGRAM: &str = r#"
    use Digest::MD5;
    $rows{"row:$."} = $_ while <STDIN>;
    exit if fork;
    open STDOUT, ">", "/dev/null";
    open STDERR, ">", "/dev/null";
    while (open my $asked, "<", "/run/heap-request") {
        close $asked;
        my $sum = Digest::MD5->new;
        $sum->add($_) for values %rows;
        open my $reply, ">", "/run/heap-reply";
        print $reply $sum->hexdigest;
        close $reply;
    }"#;

/// The running store.
pub(crate) struct Heap {
    checksum: String,
}

impl Heap {
    pub(crate) fn fill(testbed: &BenchTestbed, corpus: &Corpus) -> Result<Self> {
        let program = PROGRAM.replace('\n', " ");
        run_in_guest(testbed, &format!("mkfifo /run/heap-request /run/heap-reply && echo '{program}' > /run/heap"))?;

        let corpus = corpus.clone();
        pipe_to_guest(testbed, "perl /run/heap", move |input| corpus.write_rows(TEXT_BYTES, input))?;
        Ok(Self { checksum: checksum(testbed)? })
    }

    pub(crate) fn verify(&self, testbed: &BenchTestbed) -> Result<()> {
        let found = checksum(testbed)?;
        ensure!(found == self.checksum, "the guest's heap has the checksum {found:?}, not {:?}", self.checksum);
        Ok(())
    }
}

fn checksum(testbed: &BenchTestbed) -> Result<String> {
    run_in_guest(testbed, ": > /run/heap-request && cat /run/heap-reply")
}
