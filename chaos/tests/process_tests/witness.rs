//! Tests witnesses.
//!
//! The operator of a cluster has its signing keys and disks, and can therefore create two different
//! audit logs that both verify. A witness detects this, because it cosigns only a checkpoint that
//! extends the previous one.
//!
//! In a checkpoint, each signature is a line that starts with a dash and the signer's name. The
//! tests look for `— w ` to check that the witness named `w` has signed.
//!
//! The last two arguments of `run` are the expected exit status and a part of the expected output.
//! Status 1 is a failed check, 4 means that a node or witness is unavailable, and 5 means that the
//! log is not fully authenticated. `export_audit_chain(0)` writes the file `export-1.jsonl`.

#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a failure in a test helper should fail the test"
)]

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};

use chaos::cluster::{Cluster, haltgate};
use serde_json::Value;

const AUDITOR: &str = "cluster_auditor";

/// Splits a command line into arguments, replacing `~` with the cluster's directory.
fn arguments(cluster: &Cluster, line: &str) -> Vec<String> {
    line.split(' ')
        .map(|word| word.replace('~', cluster.dir().to_str().unwrap()))
        .collect()
}

/// Runs a command line, which may end with `> FILE`, and asserts its exit status and that its
/// output contains `expected`.
#[track_caller]
fn run(cluster: &Cluster, line: &str, code: i32, expected: &str) {
    let (line, file) = line.split_once(" > ").unwrap_or((line, "out"));
    let arguments = arguments(cluster, line);
    let result = cluster.cli(AUDITOR, &Vec::from_iter(arguments.iter().map(String::as_str)));
    fs::write(cluster.dir().join(file), &result.stdout).unwrap();
    let output = String::from_utf8([result.stdout, result.stderr].concat()).unwrap();
    assert!(
        result.status.code() == Some(code) && output.contains(expected),
        "{line}: {}\n{output}",
        result.status
    );
}

fn checkpoint(cluster: &Cluster, node: usize) -> Value {
    cluster.cli_json_on(node, AUDITOR, &["audit", "checkpoint", "--timeout", "30s"])
}

fn append_audit_entries(cluster: &Cluster, entries: u64) {
    (1..=entries).for_each(|dollars| cluster.set_budget("org/acme", &dollars.to_string()));
}

/// Waits until every node has a signing key, saves the public keys and returns the chain ID.
fn save_keys(cluster: &Cluster) -> String {
    let keys = cluster.wait_for("a signing key for every node", || {
        let keys = cluster.cli_json(AUDITOR, &["audit", "key", "list", "--timeout", "30s"]);
        (keys.as_array()?.len() == cluster.len()).then_some(keys)
    });
    fs::write(cluster.dir().join("keys"), keys.to_string()).unwrap();
    checkpoint(cluster, 0)["chain_id"].as_str().unwrap().to_owned()
}

struct Witness {
    process: Child,
    url: String,
    key: String,
}

impl Witness {
    /// Starts a witness. Returns `None` if it refuses to start.
    fn start(cluster: &Cluster, chain: &str, name: &str) -> Option<Self> {
        let signers = cluster.len() / 2 + 1;
        let line = format!(
            "audit witness serve ~/{name} --name {name} --chain {chain} --keys ~/keys --signers {signers} --listen 127.0.0.1:0"
        );
        let process = haltgate()
            .args(arguments(cluster, &line))
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut witness = Self {
            process,
            url: String::new(),
            key: String::new(),
        };
        let ready_line = BufReader::new(witness.process.stdout.take().unwrap())
            .lines()
            .next()?
            .unwrap();
        // The third word of the line is the witness's URL, and the fourth is its public key.
        let output: Vec<_> = ready_line.split(' ').collect();
        (witness.url, witness.key) = (output[2].to_owned(), output[3].to_owned());
        Some(witness)
    }

    fn flag(&self) -> String {
        format!("--witness {} {}", self.url, self.key)
    }
}

impl Drop for Witness {
    fn drop(&mut self) {
        _ = (self.process.kill(), self.process.wait());
    }
}

#[test]
fn rollback_fork_and_split_view_are_detected() {
    let mut cluster = Cluster::launch(1, "");
    let chain = save_keys(&cluster);
    let cosign_command = |witness: &Witness| {
        format!(
            "audit checkpoint {} --cache ~/cache --timeout 30s",
            witness.flag()
        )
    };
    let witness = Witness::start(&cluster, &chain, "w").unwrap();
    assert!(
        Witness::start(&cluster, &chain, "w").is_none(),
        "a second witness should not start in the same directory"
    );
    run(
        &cluster,
        &format!("{} > early", cosign_command(&witness)),
        0,
        "— w ",
    );

    // Clone the cluster with the same data, keys and certificates, on different ports.
    let mut copy = Cluster::configure(1, "");
    let config_with_ports = fs::read(copy.config(0)).unwrap();
    cluster.kill(0);
    assert!(
        Command::new("cp")
            .arg("-aT")
            .args([cluster.dir(), copy.dir()])
            .status()
            .unwrap()
            .success()
    );
    fs::write(copy.config(0), config_with_ports).unwrap();
    cluster.start(0);
    copy.start(0);

    // Request a cosignature with no cache, a valid cache and a corrupted cache.
    for round in 0..3 {
        append_audit_entries(&cluster, 3);
        if round == 2 {
            let mut cache = fs::read(cluster.dir().join("cache")).unwrap();
            *cache.last_mut().unwrap() ^= 1;
            fs::write(cluster.dir().join("cache"), cache).unwrap();
        }
        run(&cluster, &cosign_command(&witness), 0, "— w ");
    }
    // Restart the witness, which must remember its latest checkpoint.
    drop(witness);
    let witness = Witness::start(&cluster, &chain, "w").unwrap();
    let key = format!("--witness-key {}", witness.key);
    let verify = |file: &str| format!("audit verify ~/export-1.jsonl --checkpoint ~/{file} {key}");
    // Fetches the witness's latest checkpoint, and verifies the audit log of `target` against it.
    let audit = |target: &Cluster, code, expected| {
        run(
            target,
            &format!(
                "audit witness latest {} --chain {chain} {key} > latest",
                witness.url
            ),
            0,
            "— w ",
        );
        // With only the nodes' keys, the export verifies.
        target.export_audit_chain(0);
        run(target, &verify("latest --allow-unwitnessed"), code, expected);
    };
    audit(&cluster, 0, "witnessed by w at 2");

    // Rollback: the copy's log is shorter than the log that the witness has cosigned.
    run(&copy, &cosign_command(&witness), 1, "rolled back");
    let cosign_with = |other: &str| {
        format!(
            "audit checkpoint --cosigned --endpoints {},{other}",
            copy.endpoint(0)
        )
    };
    run(&copy, &cosign_with(&cluster.endpoint(0)), 1, &copy.endpoint(0));
    run(&copy, &cosign_with("127.0.0.1:1 --timeout 200ms"), 4, "");
    audit(&copy, 1, "the end of the log is missing");

    // Fork: the copy's log grows beyond the original, with different entries.
    let size = |target| checkpoint(target, 0)["size"].as_u64().unwrap();
    append_audit_entries(&copy, size(&cluster) + 3 - size(&copy));
    run(
        &copy,
        &format!("{} > forked", cosign_command(&witness)),
        1,
        "has forked",
    );
    audit(
        &copy,
        1,
        "the hash of the last entry that the checkpoint covers is different in the log",
    );
    // Simulate an auditor who uses the checkpoint that comes with the export instead of querying
    // the witness.
    run(&copy, &verify("forked"), 1, "no valid cosignature from witness w");
    run(&copy, &verify("early"), 5, "are not witnessed");
    // Split view: the two clusters are asked to sign the same checkpoint, and they disagree.
    run(
        &copy,
        &cosign_with(&cluster.endpoint(0)),
        1,
        "signed different checkpoints",
    );

    // The original cluster is still accepted. The witness refuses to start for another log, or
    // without its stored checkpoint.
    run(&cluster, &cosign_command(&witness), 0, "— w ");
    drop(witness);
    assert!(Witness::start(&cluster, "another", "w").is_none());
    fs::remove_file(cluster.dir().join("w/checkpoint")).unwrap();
    assert!(
        Witness::start(&cluster, &chain, "w").is_none(),
        "a witness that lost its checkpoint should not start"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_cosign_checkpoint_and_entry_proof_verifies() {
    let mut cluster = Cluster::launch(3, "");
    cluster.issue("tenant", "org/acme/auditor/tom");
    let chain = save_keys(&cluster);
    let earlier = [(); 4].map(|()| {
        append_audit_entries(&cluster, 1);
        checkpoint(&cluster, 0)
    });
    let get_checkpoint = async |caller, size| {
        let request = haltgate_protocol::proto::haltgate::audit::v1::AuditGetCheckpointRequest { size };
        cluster
            .pool_on(1, caller)
            .call(&request, chaos::cluster::WAIT_TIMEOUT)
            .await
            .map_err(|status| status.code())
    };
    // Another node must reproduce each earlier checkpoint. Compare only the text before the empty
    // line, because the signatures follow it.
    for first in earlier {
        let second = get_checkpoint(AUDITOR, first["size"].as_u64().unwrap())
            .await
            .unwrap()
            .checkpoint
            .unwrap()
            .note;
        let [first, second] =
            [first["note"].as_str().unwrap(), &second].map(|note| note.split_once("\n\n").unwrap());
        assert_eq!(first.0, second.0);
    }
    assert_eq!(get_checkpoint(AUDITOR, 1_000).await, Err(tonic::Code::NotFound));
    assert_eq!(
        get_checkpoint("tenant", 1).await,
        Err(tonic::Code::PermissionDenied)
    );

    // Each witness requires the signatures of two nodes, so one endpoint is not enough. The file
    // `half` gets only the cosignature of `v`, because `w` is unreachable. The file `whole` gets
    // both.
    let [v, w] = ["v", "w"].map(|name| Witness::start(&cluster, &chain, name).unwrap());
    let cosign_command = format!("audit checkpoint --timeout 30s {}", v.flag());
    run(
        &cluster,
        &format!("{cosign_command} --endpoints {}", cluster.endpoint(0)),
        1,
        "too few nodes",
    );
    run(
        &cluster,
        &format!("{cosign_command} --witness http://127.0.0.1:1 {} > half", w.key),
        4,
        "— v ",
    );
    cluster.wait_for("signatures from three nodes and two witnesses", || {
        run(
            &cluster,
            &format!("{cosign_command} {} > whole", w.flag()),
            0,
            "— w ",
        );
        (fs::read_to_string(cluster.dir().join("whole"))
            .unwrap()
            .matches('—')
            .count()
            == 5)
            .then_some(())
    });

    cluster.export_audit_chain(0);
    // Prove that entry 1 is included in each checkpoint. Then check that the proof fails without
    // the nodes' keys, and with a modified index.
    let prove = |checkpoint_file| {
        format!("audit prove 1 --file ~/export-1.jsonl --checkpoint ~/{checkpoint_file} > proof")
    };
    let verify = format!(
        "audit verify-proof ~/proof --keys ~/keys --witness-key {} --witness-key {}",
        v.key, w.key
    );
    for (checkpoint_file, code, expected) in [
        ("half", 1, "no valid cosignature from witness w"),
        ("whole", 0, "genesis"),
    ] {
        run(&cluster, &prove(checkpoint_file), 0, "index 0");
        run(&cluster, &verify, code, expected);
    }
    fs::write(cluster.dir().join("keys"), "[]").unwrap();
    run(&cluster, &verify, 1, "is not signed by any trusted key");
    let proof = cluster.dir().join("proof");
    fs::write(
        &proof,
        fs::read_to_string(&proof).unwrap().replace("index 0", "index 1"),
    )
    .unwrap();
    run(&cluster, &verify, 1, "is not included in the proof's checkpoint");
}
