//! A C2SP tlog-witness server and client.
//!
//! A witness stores the latest checkpoint that it co-signed, outside the control of the cluster's
//! operators. It co-signs a new checkpoint only with a proof that it extends the stored one, so a
//! rollback or a fork of the audit log is detected.
//!
//! A checkpoint's text form is called a note. C2SP tlog-witness is the public HTTP protocol for
//! witnesses.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use axum::Router;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::{Request, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use haltgate_audit::transparency::checkpoint::NOTE_BYTES_MAX;
use haltgate_audit::transparency::witness::{Witness, WitnessError};
use haltgate_audit::{Checkpoint, Signer, WitnessKey};
use haltgate_connection::files::AtomicFile;
use haltgate_decision::Digest;
use haltgate_http_client::HttpClient;
use haltgate_terminal::{file_error, input_file, output};
use tokio::net::TcpListener;
use tokio::sync::Mutex;

use crate::error::ToolError;
use crate::trust_anchors::{self, Cosignature};

pub(crate) const ADD_CHECKPOINT_PATH: &str = "/add-checkpoint";

/// The inputs of `haltgate audit witness serve`, whose help describes each of them.
#[derive(Debug)]
pub struct Options {
    pub dir: PathBuf,
    pub name: String,
    pub chain: String,
    pub keys: PathBuf,
    pub signers: NonZeroUsize,
    pub listen: SocketAddr,
}

/// The latest checkpoint of a witness.
#[derive(Debug)]
pub struct LatestCheckpoint {
    pub size: u64,
    pub note: String,
    pub witnesses: Vec<Cosignature>,
}

/// Fetches a witness's latest checkpoint of a chain, and verifies its co-signature.
pub async fn latest(url: &str, chain: &str, witness_key: WitnessKey) -> Result<LatestCheckpoint, ToolError> {
    let (status, note) = send_request(url, &latest_checkpoint_path(chain), None).await?;
    let parsed = Checkpoint::parse(&note).ok();
    let Some(checkpoint) = parsed.filter(|checkpoint| checkpoint.chain_id == chain) else {
        return Err(ToolError::NoWitnessedCheckpoint {
            url: url.to_owned(),
            chain: chain.to_owned(),
            status,
        });
    };
    let witnesses = trust_anchors::verify_cosignatures(&checkpoint, &[witness_key])?;
    Ok(LatestCheckpoint {
        size: checkpoint.size,
        note,
        witnesses,
    })
}

/// Returns the URL path of a log's latest checkpoint. It contains the hash of the log's origin,
/// which is the name that the log has in its checkpoints.
fn latest_checkpoint_path(chain_id: &str) -> String {
    let origin = Checkpoint::origin_for_chain(chain_id);
    format!("/{}/checkpoint", Digest::sha256(origin.as_bytes()))
}

/// Sends a request to a witness, and retries once if it fails. All requests are idempotent.
pub(crate) async fn send_request(
    url: &str,
    path: &str,
    body: Option<String>,
) -> Result<(StatusCode, String), ToolError> {
    // Use the default CAs, and allow witnesses at private addresses.
    let client = HttpClient::new(None, true, None).map_err(ToolError::HttpClient)?;
    let request = Request::builder()
        .method(if body.is_some() { "POST" } else { "GET" })
        .uri(format!("{}{path}", url.trim_end_matches('/')))
        .body(body.unwrap_or_default().into_bytes())
        .map_err(|error| ToolError::InvalidWitnessUrl {
            url: url.to_owned(),
            error,
        })?;
    let response = match client.send(request.clone()).await {
        Err(_) => client.send(request).await,
        response => response,
    };
    let response = response.map_err(|error| ToolError::WitnessUnreachable {
        url: url.to_owned(),
        error: Box::new(error),
    })?;
    let text = String::from_utf8_lossy(response.body()).into_owned();
    Ok((response.status(), text))
}

/// Runs a witness. `on_ready` receives its URL and its public key once it is listening.
pub async fn serve(options: Options, on_ready: impl FnOnce(&str, &str)) -> Result<(), ToolError> {
    let server = WitnessServer::open(&options)?;
    let listen_error = |error| ToolError::Listen {
        address: options.listen,
        error,
    };
    let listener = TcpListener::bind(options.listen).await.map_err(listen_error)?;
    let url = format!("http://{}", listener.local_addr().map_err(listen_error)?);
    let key = server.witness.key.to_string();
    on_ready(&url, &key);
    let add =
        async |State(server), body: String| one_at_a_time(server, move |server| server.add(&body)).await;
    let show = async |State(server)| one_at_a_time(server, WitnessServer::show).await;
    let routes = Router::new()
        .route(ADD_CHECKPOINT_PATH, post(add))
        .route(&latest_checkpoint_path(&options.chain), get(show))
        .layer(DefaultBodyLimit::max(NOTE_BYTES_MAX))
        .with_state(Arc::new(Mutex::new(server)));
    let listener = haltgate_limits::LimitedListener::new(listener);
    axum::serve(listener, routes).await.map_err(listen_error)
}

/// Handles one request at a time, without cancellation. Otherwise two conflicting checkpoints that
/// extend the same stored one could both be co-signed.
async fn one_at_a_time(
    server: Arc<Mutex<WitnessServer>>,
    work: impl FnOnce(&WitnessServer) -> Result<Response, ToolError>,
) -> Response {
    let server = server.lock().await;
    tokio::task::block_in_place(|| work(&server)).unwrap_or_else(|error| {
        output::error(&error);
        StatusCode::INTERNAL_SERVER_ERROR.into_response()
    })
}

/// A witness and the files that contain all of its state.
struct WitnessServer {
    witness: Witness,
    /// The state directory, which is locked to exclude other witness processes.
    dir: File,
    /// The file that contains the latest co-signed checkpoint.
    latest: PathBuf,
    /// The file that contains the cluster's trusted public keys.
    keys: PathBuf,
}

/// The content of the checkpoint file before the first co-signature. It distinguishes a new witness
/// from one whose file was truncated or deleted.
const NO_CHECKPOINT: &str = "no checkpoint yet\n";

impl WitnessServer {
    /// Locks the state directory and loads the witness, creating its key on first use.
    fn open(options: &Options) -> Result<Self, ToolError> {
        // Fail at startup if the key file is invalid. Each request reads it again.
        trust_anchors::keys(&options.keys)?;
        let dir = fs::create_dir_all(&options.dir)
            .and_then(|()| File::open(&options.dir))
            .map_err(file_error(&options.dir))?;
        dir.try_lock().map_err(|_| ToolError::WitnessInUse {
            dir: options.dir.clone(),
        })?;
        let [latest, secret] = ["checkpoint", "witness.key"].map(|name| options.dir.join(name));
        // Only a witness with a new key may start without a checkpoint.
        if !secret.exists() && !latest.exists() {
            AtomicFile::write(&latest, NO_CHECKPOINT.as_bytes()).map_err(file_error(&latest))?;
        }
        let seed = haltgate_archive::key_file::load_or_create(&secret)?;
        dir.sync_all().map_err(file_error(&options.dir))?;
        let signer = Signer::from_seed(&seed);
        let witness = Witness {
            key: WitnessKey::new(&options.name, signer.public()).map_err(ToolError::InvalidKey)?,
            signer,
            chain_id: options.chain.clone(),
            signers: options.signers.get(),
        };
        let server = Self {
            witness,
            dir,
            latest,
            keys: options.keys.clone(),
        };
        server.latest().map(|_| server)
    }

    /// Reads the stored checkpoint, and checks that this witness co-signed it for this log.
    fn latest(&self) -> Result<Option<Checkpoint>, ToolError> {
        let note = input_file::read_text(&self.latest)?;
        let Witness { key, chain_id, .. } = &self.witness;
        let is_ours = |checkpoint: &Checkpoint| {
            let cosignature = key.cosignature(&checkpoint.body(), &checkpoint.signatures);
            checkpoint.chain_id == *chain_id && cosignature.is_ok()
        };
        match Checkpoint::parse(&note) {
            Ok(checkpoint) if is_ours(&checkpoint) => Ok(Some(checkpoint)),
            _ if note == NO_CHECKPOINT => Ok(None),
            _ => Err(ToolError::CorruptWitnessState {
                path: self.latest.clone(),
            }),
        }
    }

    fn show(&self) -> Result<Response, ToolError> {
        let note = self.latest()?.map(|checkpoint| checkpoint.to_note());
        Ok(note.ok_or(StatusCode::NOT_FOUND).into_response())
    }

    /// Handles a request to add a checkpoint. If the checkpoint is accepted, this stores it durably
    /// and then responds with the co-signature.
    fn add(&self, request: &str) -> Result<Response, ToolError> {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let latest = self.latest()?;
        let keys = trust_anchors::keys(&self.keys)?;
        let added = self.witness.add(&keys, latest.as_ref(), request, now);
        let cosigned = match (added, latest) {
            (Err(reason), _) => {
                if reason == WitnessError::Inconsistent {
                    output::warning(&format!("{reason}: {:.4000}", output::one_line(request)));
                }
                return Ok(rejection_response(reason));
            }
            // Any client can resubmit the latest checkpoint, so that must not refresh its
            // timestamp.
            (Ok(repeated), Some(latest)) if repeated.size == latest.size => latest,
            (Ok(new), _) => {
                AtomicFile::write(&self.latest, new.to_note().as_bytes())
                    .map_err(file_error(&self.latest))?;
                if let Err(error) = self.dir.sync_all() {
                    // Exit, because the next request would otherwise return a co-signature that a
                    // power failure could undo.
                    output::error(&file_error(&self.latest)(error));
                    std::process::exit(1);
                }
                new
            }
        };
        let cosignature = cosigned.signatures.last().map(ToString::to_string);
        Ok(cosignature.unwrap_or_default().into_response())
    }
}

fn rejection_response(reason: WitnessError) -> Response {
    let (status, content_type) = match reason {
        WitnessError::Malformed => (StatusCode::BAD_REQUEST, "text/plain"),
        WitnessError::Unsigned => (StatusCode::FORBIDDEN, "text/plain"),
        WitnessError::OtherChain => (StatusCode::NOT_FOUND, "text/plain"),
        WitnessError::SizeMismatch(_) => (StatusCode::CONFLICT, "text/x.tlog.size"),
        WitnessError::Inconsistent => (StatusCode::UNPROCESSABLE_ENTITY, "text/plain"),
    };
    let headers = [(header::CONTENT_TYPE, content_type)];
    (status, headers, format!("{reason}\n")).into_response()
}
