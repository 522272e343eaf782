//! Commands about what happened: the audit log, sessions of the past, published vectors.

use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::path::PathBuf;

use audit::WitnessKey;
use clap::{Arg, Args, Subcommand};

use super::Remote;

#[derive(Debug, Subcommand)]
pub enum Audit {
    /// Prints entries as they are made.
    Tail {
        #[command(flatten)]
        remote: Remote,
        /// The first sequence; the newest ten when left out.
        #[arg(long)]
        from: Option<u64>,
        /// Of one organization, agent or session: `org/acme`, `org/acme/agent/bot-1`, `session/ID`. Of the newest 10,000 entries
        /// where `--from` is left out.
        scope: Option<String>,
        /// Ends at the newest entry instead of waiting for more.
        #[arg(long)]
        no_follow: bool,
    },
    /// Checks an export: every hash, link and signature. Ends with 1 and the entry that broke, and with 5 where nothing
    /// from outside vouches for it.
    Verify(VerifyAudit),
    /// Writes all entries, signatures and public keys as JSON lines. Waits until all are signed, and gives up where no node
    /// signs for as long as `--timeout`.
    Export {
        #[command(flatten)]
        remote: Remote,
        /// The file; it is replaced once the new one is whole.
        #[arg(long)]
        to: PathBuf,
    },
    /// Prints a signed checkpoint of the chain: keep it elsewhere.
    Checkpoint(TakeCheckpoint),
    /// Prints one entry with the proof that it is in a checkpoint (C2SP tlog-proof). It shows no other entry.
    Prove {
        sequence: u64,
        /// An export that was made after the checkpoint.
        #[arg(long)]
        file: PathBuf,
        /// What `audit checkpoint` printed.
        #[arg(long)]
        checkpoint: PathBuf,
    },
    /// Checks such a proof, and prints its entry.
    VerifyProof {
        file: PathBuf,
        /// What `audit key list --output json` printed.
        #[arg(long, value_name = "FILE")]
        keys: PathBuf,
        /// A witness that must have cosigned; may be repeated.
        #[arg(long, value_name = "KEY")]
        witness_key: Vec<WitnessKey>,
    },
    /// The keys that sign it.
    #[command(subcommand)]
    Key(AuditKey),
}

#[derive(Debug, Subcommand)]
pub enum AuditKey {
    /// Lists all there ever were. Keep them elsewhere (`--output json`), for `audit verify --keys`.
    List {
        #[command(flatten)]
        remote: Remote,
    },
    /// Gives a node another key: the one it has signs nothing from then on.
    Rotate {
        #[command(flatten)]
        remote: Remote,
        /// The node's id, as `status` shows it.
        node: u32,
        /// Why; it stands in the audit log.
        #[arg(long, alias = "reason")]
        justification: String,
    },
    /// Ends a key that was lost or stolen: it signs nothing from then on. A node that still had it makes a new one.
    Retire {
        #[command(flatten)]
        remote: Remote,
        /// As `audit key list` shows it.
        key_id: String,
        /// Why; it stands in the audit log.
        #[arg(long, alias = "reason")]
        justification: String,
    },
}

#[derive(Debug, Args)]
pub struct TakeCheckpoint {
    #[command(flatten)]
    pub remote: Remote,
    /// Has each node of `--endpoints` that answers sign it, from its own copy. Ends with 1 where two differ, with 4
    /// where no majority signs.
    #[arg(long)]
    pub cosigned: bool,
    /// The same, and then this witness; may be repeated. Ends with 1 where one refuses, with 4 where one is away.
    #[arg(long, num_args = 2, value_names = ["URL", "KEY"])]
    pub witness: Vec<String>,
    /// A small file that spares the next run from reading the whole chain again.
    #[arg(long, value_name = "FILE", requires = "witness")]
    pub cache: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub enum Witness {
    /// Runs the witness of one chain in the foreground (C2SP tlog-witness), and prints its address and key.
    Serve(ServeWitness),
    /// Prints the last checkpoint that a witness has cosigned.
    Latest {
        url: String,
        /// The id of the chain.
        #[arg(long, value_name = "ID")]
        chain: String,
        /// As the witness printed it.
        #[arg(long, value_name = "KEY")]
        witness_key: WitnessKey,
    },
}

#[derive(Debug, Args)]
pub struct ServeWitness {
    /// Where its key and the last checkpoint are; made at the first start.
    pub dir: PathBuf,
    /// What it signs as, such as `witness.example.com`.
    #[arg(long)]
    pub name: String,
    /// The id of the chain.
    #[arg(long, value_name = "ID")]
    pub chain: String,
    /// What `audit key list --output json` printed; read again for each request.
    #[arg(long, value_name = "FILE")]
    pub keys: PathBuf,
    /// How many nodes must have signed a checkpoint: take a majority.
    #[arg(long, value_name = "N")]
    pub signers: NonZeroUsize,
    /// Plain HTTP.
    #[arg(long, default_value = "127.0.0.1:7380")]
    pub listen: SocketAddr,
}

#[derive(Debug, Args)]
pub struct VerifyAudit {
    pub file: PathBuf,
    /// Public keys of nodes that were kept elsewhere: what `audit key list --output json` printed.
    #[arg(long, value_name = "FILE")]
    pub keys: Option<PathBuf>,
    /// One such key, in hexadecimal.
    #[arg(long, value_name = "HEX")]
    pub key: Vec<String>,
    /// A checkpoint kept elsewhere: vouches for its entries, and shows a cut or replaced tail.
    #[arg(long)]
    pub checkpoint: Option<PathBuf>,
    /// A witness that must have cosigned that checkpoint; may be repeated.
    #[arg(long, value_name = "KEY", requires = "checkpoint")]
    pub witness_key: Vec<WitnessKey>,
    /// Ends with 0 though there are entries after those that the witnesses have seen.
    #[arg(long, requires = "witness_key")]
    pub allow_unwitnessed: bool,
    /// The hash of the chain's first entry, which an earlier `verify` printed.
    #[arg(long, value_name = "HEX")]
    pub genesis: Option<String>,
    /// The id of the chain.
    #[arg(long, value_name = "ID")]
    pub chain: Option<String>,
    /// Accepts entries at the end that are not signed yet.
    #[arg(long)]
    pub allow_unsealed: bool,
    /// Ends with 0 though nothing from outside vouches for it.
    #[arg(long)]
    pub self_signed_ok: bool,
    /// Also decides every verdict again from the facts in its entry, and looks that the guards it cites are in the file.
    #[arg(long)]
    pub replay: bool,
    /// The export of a chain that was restored from this one: it must begin where it says. What came after that here is counted.
    #[arg(long, value_name = "FILE")]
    pub restored_as: Option<PathBuf>,
}

#[derive(Debug, Args)]
#[command(mut_args = unless_file)]
pub struct Explain {
    /// The entry: `audit_sequence` of an answer, or what `audit tail` shows.
    pub sequence: u64,
    /// Reads it from an export, and asks no node.
    #[arg(long)]
    pub file: Option<PathBuf>,
    #[command(flatten)]
    pub remote: Option<Remote>,
}

fn unless_file(arg: Arg) -> Arg {
    match arg.get_id().as_str() {
        "ca" | "cert" | "key" => arg.required(false).required_unless_present("file"),
        _ => arg,
    }
}

#[derive(Debug, Subcommand)]
pub enum Breakers {
    /// Says how many sessions of a file a guard's breakers would have stopped, honest ones and real loops.
    ///
    /// A line of the file is one session: {"src": "…", "id": "…", "solved": true, "calls": [["tool", ARGUMENTS, SUCCESS,
    /// RESULT, null, 0], …]}. ARGUMENTS and RESULT are any JSON, numbers or digests too: only whether two are equal counts.
    /// SUCCESS is true, false, or null where nobody reported. Plain or .gz.
    Try {
        file: PathBuf,
        /// A guard's file, as `guard show` prints it; the shipped guard when left out.
        #[arg(long)]
        guard: Option<PathBuf>,
        /// Each setting by itself, too.
        #[arg(long)]
        each_setting: bool,
        /// Also each session that is stopped: at which call, and by which setting.
        #[arg(long)]
        sessions: bool,
    },
}

#[derive(Debug, Subcommand)]
pub enum Conformance {
    /// Runs a file of vectors: the published format or JSON lines, plain or `.gz`.
    Run { file: PathBuf },
}
