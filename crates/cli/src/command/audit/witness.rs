//! `haltgate witness`: remembers how far a chain has come, where those who run the cluster cannot make it forget.

use std::fs::{self, File};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use audit::transparency::checkpoint::NOTE_BYTES_MAX;
use audit::transparency::witness::{Declined, Witness};
use audit::{Checkpoint, Signer, WitnessKey};
use axum::Router;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::{Request, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use decision::Digest;
use outbound::HttpClient;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::sync::Mutex;

use crate::args::{self, Output, ServeWitness};
use crate::atomic_file::NewFile;
use crate::error::{CliError, ExitStatus, file_error};
use crate::{output, trust_anchors};

pub const ADD: &str = "/add-checkpoint";

pub async fn run(command: args::Witness, output: Output) -> Result<(), CliError> {
    match command {
        args::Witness::Serve(args) => serve(args, output).await,
        args::Witness::Latest {
            url,
            chain,
            witness_key,
        } => {
            let (status, note) = ask(&url, &path_of_latest(&chain), None).await?;
            let read = Checkpoint::parse(&note).ok().filter(|it| it.chain_id == chain);
            let checkpoint = read.ok_or_else(|| {
                CliError::failure(format!("{url} gave no checkpoint of that chain ({status})"))
            })?;
            let witnesses = trust_anchors::witnessed(&checkpoint, &[witness_key])?;
            match output {
                Output::Table => output::outln!("{}", note.trim_end()),
                Output::Json => output::outln!(
                    "{}",
                    json!({ "size": checkpoint.size, "note": note, "witnesses": witnesses })
                ),
            }
            Ok(())
        }
    }
}

fn path_of_latest(chain_id: &str) -> String {
    format!(
        "/{}/checkpoint",
        Digest::of(Checkpoint::origin_of(chain_id).as_bytes())
    )
}

/// Asks a witness, once more where no answer comes: no request does harm a second time.
pub async fn ask(url: &str, path: &str, body: Option<String>) -> Result<(StatusCode, String), CliError> {
    let out = HttpClient::new(None, true).map_err(CliError::usage)?;
    let request = Request::builder()
        .method(if body.is_some() { "POST" } else { "GET" })
        .uri(format!("{}{path}", url.trim_end_matches('/')))
        .body(body.unwrap_or_default().into_bytes())
        .map_err(|error| CliError::usage(format!("{url}: {error}")))?;
    let answer = match out.send(request.clone()).await {
        Err(_) => out.send(request).await,
        answer => answer,
    };
    let answer = answer.map_err(|error| CliError::new(ExitStatus::Unavailable, format!("{url}: {error}")))?;
    Ok((
        answer.status(),
        String::from_utf8_lossy(answer.body()).into_owned(),
    ))
}

async fn serve(args: ServeWitness, output: Output) -> Result<(), CliError> {
    let desk = WitnessServer::open(&args)?;
    let no_port = |error| CliError::failure(format!("{}: {error}", args.listen));
    let listener = TcpListener::bind(args.listen).await.map_err(no_port)?;
    let url = format!("http://{}", listener.local_addr().map_err(no_port)?);
    let key = desk.witness.key.to_string();
    output::done(
        output,
        &json!({ "url": url, "witness_key": key }),
        &format!("ready: --witness {url} {key}"),
    );
    let routes = Router::new()
        .route(
            ADD,
            post(async |State(desk), body: String| in_turn(desk, move |it| it.add(&body)).await),
        )
        .route(
            &path_of_latest(&args.chain),
            get(async |State(desk)| in_turn(desk, WitnessServer::show).await),
        )
        .layer(DefaultBodyLimit::max(NOTE_BYTES_MAX))
        .with_state(Arc::new(Mutex::new(desk)));
    axum::serve(daemon::LimitedListener::new(listener), routes)
        .await
        .map_err(no_port)
}

/// One request at a time, and each to its end: two that began from the same checkpoint could be signed both.
async fn in_turn(
    desk: Arc<Mutex<WitnessServer>>,
    work: impl FnOnce(&WitnessServer) -> Result<Response, CliError>,
) -> Response {
    let desk = desk.lock().await;
    tokio::task::block_in_place(|| work(&desk)).unwrap_or_else(|failed| {
        output::note(&failed.to_string());
        StatusCode::INTERNAL_SERVER_ERROR.into_response()
    })
}

/// A witness and its files, which are all that it remembers.
struct WitnessServer {
    witness: Witness,
    /// Locked.
    dir: File,
    latest: PathBuf,
    keys: PathBuf,
}

/// What stands in place of the first checkpoint. A file that is empty or gone was lost.
const NOTHING_YET: &str = "nothing yet\n";

impl WitnessServer {
    fn open(args: &ServeWitness) -> Result<Self, CliError> {
        trust_anchors::keys(&args.keys)?;
        let dir = fs::create_dir_all(&args.dir)
            .and_then(|()| File::open(&args.dir))
            .map_err(file_error(&args.dir))?;
        dir.try_lock()
            .map_err(|_| CliError::failure(format!("{} is in use by another witness", args.dir.display())))?;
        let [latest, secret] = ["checkpoint", "witness.key"].map(|name| args.dir.join(name));
        // INVARIANT: only a new key begins from nothing.
        if !secret.exists() && !latest.exists() {
            NewFile::write(&latest, NOTHING_YET.as_bytes()).map_err(file_error(&latest))?;
        }
        let seed = daemon::signing_seed(&secret).map_err(CliError::usage)?;
        dir.sync_all().map_err(file_error(&args.dir))?;
        let signer = Signer::from_seed(&seed);
        let witness = Witness {
            key: WitnessKey::new(&args.name, signer.public())
                .map_err(CliError::usage)?,
            signer,
            chain_id: args.chain.clone(),
            signers: args.signers.get(),
        };
        let desk = Self {
            witness,
            dir,
            latest,
            keys: args.keys.clone(),
        };
        desk.latest().map(|_| desk)
    }

    fn latest(&self) -> Result<Option<Checkpoint>, CliError> {
        let note = fs::read_to_string(&self.latest).map_err(file_error(&self.latest))?;
        let Witness { key, chain_id, .. } = &self.witness;
        match Checkpoint::parse(&note) {
            Ok(it) if it.chain_id == *chain_id && key.cosignature(&it.body(), &it.signatures).is_ok() => {
                Ok(Some(it))
            }
            _ if note == NOTHING_YET => Ok(None),
            _ => Err(CliError::usage(format!(
                "{} is damaged, or of another chain, name or key",
                self.latest.display()
            ))),
        }
    }

    fn show(&self) -> Result<Response, CliError> {
        Ok(self
            .latest()?
            .map(|it| it.to_note())
            .ok_or(StatusCode::NOT_FOUND)
            .into_response())
    }

    fn add(&self, request: &str) -> Result<Response, CliError> {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let latest = self.latest()?;
        let added = self
            .witness
            .add(&trust_anchors::keys(&self.keys)?, latest.as_ref(), request, now);
        let cosigned = match (added, latest) {
            (Err(why), _) => {
                if why == Declined::Inconsistent {
                    output::note(&format!("{why}: {:.4000}", output::one_line(request)));
                }
                return Ok(declined(why));
            }
            // Anybody can send it again: that makes it no younger.
            (Ok(again), Some(latest)) if again.size == latest.size => latest,
            (Ok(new), _) => {
                NewFile::write(&self.latest, new.to_note().as_bytes()).map_err(file_error(&self.latest))?;
                if let Err(error) = self.dir.sync_all() {
                    // The next request would be shown a cosignature that a power cut takes back.
                    output::note(&file_error(&self.latest)(error).to_string());
                    std::process::exit(1);
                }
                new
            }
        };
        Ok(cosigned
            .signatures
            .last()
            .map(ToString::to_string)
            .unwrap_or_default()
            .into_response())
    }
}

fn declined(why: Declined) -> Response {
    let (status, form) = match why {
        Declined::Malformed => (StatusCode::BAD_REQUEST, "text/plain"),
        Declined::Unsigned => (StatusCode::FORBIDDEN, "text/plain"),
        Declined::OtherChain => (StatusCode::NOT_FOUND, "text/plain"),
        Declined::Has(_) => (StatusCode::CONFLICT, "text/x.tlog.size"),
        Declined::Inconsistent => (StatusCode::UNPROCESSABLE_ENTITY, "text/plain"),
    };
    (status, [(header::CONTENT_TYPE, form)], format!("{why}\n")).into_response()
}
