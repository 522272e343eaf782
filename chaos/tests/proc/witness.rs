//! Whoever runs a cluster has its keys and its disks, and can make two histories that both verify. Witnesses tell.

#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "what goes wrong in a test's helper fails the test"
)]

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};

use chaos::cluster::{Cluster, haltgate};
use serde_json::Value;

const AUDITOR: &str = "cluster_auditor";

/// The words of a command line, in which `~` is the cluster's folder.
fn words(cluster: &Cluster, line: &str) -> Vec<String> {
    line.split(' ')
        .map(|word| word.replace('~', cluster.dir().to_str().unwrap()))
        .collect()
}

/// Runs a line that may end in `> FILE`; it must end so, and say this.
#[track_caller]
fn run(cluster: &Cluster, line: &str, code: i32, says: &str) {
    let (line, file) = line.split_once(" > ").unwrap_or((line, "out"));
    let words = words(cluster, line);
    let ran = cluster.cli(AUDITOR, &Vec::from_iter(words.iter().map(String::as_str)));
    fs::write(cluster.dir().join(file), &ran.stdout).unwrap();
    let said = String::from_utf8([ran.stdout, ran.stderr].concat()).unwrap();
    assert!(
        ran.status.code() == Some(code) && said.contains(says),
        "{line}: {}\n{said}",
        ran.status
    );
}

fn checkpoint(cluster: &Cluster, node: usize) -> Value {
    cluster.json_on(node, AUDITOR, &["audit", "checkpoint", "--timeout", "30s"])
}

fn grow(cluster: &Cluster, entries: u64) {
    (1..=entries).for_each(|dollars| cluster.fund("org/acme", &dollars.to_string()));
}

/// Keeps the keys, once every node has one; gives the chain's id.
fn keep_keys(cluster: &Cluster) -> String {
    let keys = cluster.wait_for("a key of each node", || {
        let keys = cluster.json(AUDITOR, &["audit", "key", "list", "--timeout", "30s"]);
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
    /// None where it refuses to.
    fn start(cluster: &Cluster, chain: &str, name: &str) -> Option<Self> {
        let signers = cluster.len() / 2 + 1;
        let line = format!(
            "witness serve ~/{name} --name {name} --chain {chain} --keys ~/keys --signers {signers} --listen 127.0.0.1:0"
        );
        let process = haltgate()
            .args(words(cluster, &line))
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut witness = Self {
            process,
            url: String::new(),
            key: String::new(),
        };
        let ready = BufReader::new(witness.process.stdout.take().unwrap())
            .lines()
            .next()?
            .unwrap();
        let said: Vec<_> = ready.split(' ').collect();
        (witness.url, witness.key) = (said[2].to_owned(), said[3].to_owned());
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
fn a_rollback_a_fork_and_a_split_view_are_found() {
    let mut cluster = Cluster::form(1, "");
    let chain = keep_keys(&cluster);
    let show = |to: &Witness| format!("audit checkpoint {} --cache ~/cache --timeout 30s", to.flag());
    let witness = Witness::start(&cluster, &chain, "w").unwrap();
    assert!(
        Witness::start(&cluster, &chain, "w").is_none(),
        "its folder is in use"
    );
    run(&cluster, &format!("{} > early", show(&witness)), 0, "— w ");

    // The same disk, keys and certificates, at other ports.
    let mut copy = Cluster::configure(1, "");
    let ports = fs::read(copy.config(0)).unwrap();
    cluster.kill(0);
    assert!(
        Command::new("cp")
            .arg("-aT")
            .args([cluster.dir(), copy.dir()])
            .status()
            .unwrap()
            .success()
    );
    fs::write(copy.config(0), ports).unwrap();
    cluster.start(0);
    copy.start(0);

    // Without a cache, with one, and with one that is wrong.
    for round in 0..3 {
        grow(&cluster, 3);
        if round == 2 {
            let mut cache = fs::read(cluster.dir().join("cache")).unwrap();
            *cache.last_mut().unwrap() ^= 1;
            fs::write(cluster.dir().join("cache"), cache).unwrap();
        }
        run(&cluster, &show(&witness), 0, "— w ");
    }
    drop(witness);
    let witness = Witness::start(&cluster, &chain, "w").unwrap();
    let key = format!("--witness-key {}", witness.key);
    let verify = |file: &str| format!("audit verify ~/export-1.jsonl --checkpoint ~/{file} {key}");
    let audit = |of: &Cluster, code, says| {
        run(
            of,
            &format!("witness latest {} --chain {chain} {key} > latest", witness.url),
            0,
            "— w ",
        );
        // By the nodes' keys alone it verifies.
        of.chain(0);
        run(of, &verify("latest --allow-unwitnessed"), code, says);
    };
    audit(&cluster, 0, "witnessed by w at 2");

    run(&copy, &show(&witness), 1, "rolled back");
    let beside = |other: &str| {
        format!(
            "audit checkpoint --cosigned --endpoints {},{other}",
            copy.endpoint(0)
        )
    };
    run(&copy, &beside(&cluster.endpoint(0)), 1, &copy.endpoint(0));
    run(&copy, &beside("127.0.0.1:1 --timeout 200ms"), 4, "");
    audit(&copy, 1, "the tail was cut");

    let size = |of| checkpoint(of, 0)["size"].as_u64().unwrap();
    grow(&copy, size(&cluster) + 3 - size(&copy));
    run(&copy, &format!("{} > forked", show(&witness)), 1, "has forked");
    audit(&copy, 1, "another head hash");
    // An auditor who asks no witness, and takes the checkpoint that comes with the export.
    run(&copy, &verify("forked"), 1, "no cosignature of witness w");
    run(&copy, &verify("early"), 5, "are not witnessed");
    run(
        &copy,
        &beside(&cluster.endpoint(0)),
        1,
        "signed different checkpoints",
    );

    run(&cluster, &show(&witness), 0, "— w ");
    drop(witness);
    assert!(Witness::start(&cluster, "another", "w").is_none());
    fs::remove_file(cluster.dir().join("w/checkpoint")).unwrap();
    assert!(
        Witness::start(&cluster, &chain, "w").is_none(),
        "it has forgotten"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn each_node_signs_from_its_own_copy_and_one_entry_is_proven() {
    let mut cluster = Cluster::form(3, "");
    cluster.issue("tenant", "org/acme/auditor/tom");
    let chain = keep_keys(&cluster);
    let earlier = [(); 4].map(|()| {
        grow(&cluster, 1);
        checkpoint(&cluster, 0)
    });
    let ask = async |caller, size| {
        let request = wire::proto::haltgate::audit::v1::AuditGetCheckpointRequest { size };
        cluster
            .pool_on(1, caller)
            .call(&request, chaos::cluster::WAIT_TIMEOUT)
            .await
            .map_err(|status| status.code())
    };
    for first in earlier {
        let second = ask(AUDITOR, first["size"].as_u64().unwrap())
            .await
            .unwrap()
            .checkpoint
            .unwrap()
            .note;
        let [first, second] =
            [first["note"].as_str().unwrap(), &second].map(|it| it.split_once("\n\n").unwrap());
        assert_eq!(first.0, second.0);
    }
    assert_eq!(ask(AUDITOR, 1_000).await, Err(tonic::Code::NotFound));
    assert_eq!(ask("tenant", 1).await, Err(tonic::Code::PermissionDenied));

    let [v, w] = ["v", "w"].map(|name| Witness::start(&cluster, &chain, name).unwrap());
    let show = format!("audit checkpoint --timeout 30s {}", v.flag());
    run(
        &cluster,
        &format!("{show} --endpoints {}", cluster.endpoint(0)),
        1,
        "too few nodes",
    );
    run(
        &cluster,
        &format!("{show} --witness http://127.0.0.1:1 {} > half", w.key),
        4,
        "— v ",
    );
    cluster.wait_for("three nodes and two witnesses have signed", || {
        run(&cluster, &format!("{show} {} > whole", w.flag()), 0, "— w ");
        (fs::read_to_string(cluster.dir().join("whole"))
            .unwrap()
            .matches('—')
            .count()
            == 5)
            .then_some(())
    });

    cluster.chain(0);
    let prove = |of| format!("audit prove 1 --file ~/export-1.jsonl --checkpoint ~/{of} > proof");
    let verify = format!(
        "audit verify-proof ~/proof --keys ~/keys --witness-key {} --witness-key {}",
        v.key, w.key
    );
    for (of, code, says) in [
        ("half", 1, "no cosignature of witness w"),
        ("whole", 0, "genesis"),
    ] {
        run(&cluster, &prove(of), 0, "index 0");
        run(&cluster, &verify, code, says);
    }
    fs::write(cluster.dir().join("keys"), "[]").unwrap();
    run(&cluster, &verify, 1, "no signature by a known key");
    let proof = cluster.dir().join("proof");
    fs::write(
        &proof,
        fs::read_to_string(&proof).unwrap().replace("index 0", "index 1"),
    )
    .unwrap();
    run(&cluster, &verify, 1, "is not included in the proof's checkpoint");
}
