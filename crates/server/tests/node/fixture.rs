//! The test fixture: a single-node cluster that runs in process, and a CA that issues its
//! certificates.

use std::cell::RefCell;
use std::error::Error;
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use haltgate_protocol::admin::budget::set_request;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::haltgate::admin::v1::budgets_client::BudgetsClient;
use haltgate_protocol::proto::haltgate::admin::v1::cluster_client::ClusterClient;
use haltgate_protocol::proto::shackle::v1 as shackle;
use haltgate_protocol::proto::shackle::v1::shackle_daemon_client::ShackleDaemonClient;
use haltgate_server::{Clock, Config, Running, SystemClock};
use rcgen::string::Ia5String;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, ExtendedKeyUsagePurpose,
    IsCa, Issuer, KeyIdMethod, KeyPair, RevokedCertParams, SanType,
};
use rustls::{ClientConfig, RootCertStore, version};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_rustls::TlsConnector;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

pub type BoxError = Box<dyn Error + Send + Sync>;

/// A PEM-encoded certificate with its private key and serial number.
pub struct CertifiedKey {
    pub cert: String,
    pub key: String,
    pub serial: u64,
}

/// A self-signed certificate authority.
pub struct Authority {
    pub pem: String,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    pub fn new() -> Result<Self, BoxError> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        // Each CA needs a unique name, because revocation lists are matched to CAs by name.
        let name = format!("authority {}", NEXT_SERIAL.fetch_add(1, Ordering::Relaxed));
        params.distinguished_name.push(DnType::CommonName, name);
        let pem = params.self_signed(&key)?.pem();
        Ok(Self {
            pem,
            issuer: Issuer::new(params, key),
        })
    }

    /// Issues a long-lived certificate for `spiffe://haltgate/{identity}`.
    pub fn issue(&self, identity: &str) -> Result<CertifiedKey, BoxError> {
        self.issue_until(identity, 2100)
    }

    /// Issues a certificate that expires at the start of `year`.
    pub fn issue_until(&self, identity: &str, year: i32) -> Result<CertifiedKey, BoxError> {
        self.issue_certificate(identity, rcgen::date_time_ymd(year, 1, 1), &[])
    }

    /// Issues a certificate that is restricted to the given extended key usages.
    pub fn issue_with_usages(
        &self,
        identity: &str,
        usages: &[ExtendedKeyUsagePurpose],
    ) -> Result<CertifiedKey, BoxError> {
        self.issue_certificate(identity, rcgen::date_time_ymd(2100, 1, 1), usages)
    }

    /// Issues a certificate that expires after `ttl`.
    pub fn issue_with_ttl(&self, identity: &str, ttl: Duration) -> Result<CertifiedKey, BoxError> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH)?;
        self.issue_certificate(identity, rcgen::date_time_ymd(1970, 1, 1) + now + ttl, &[])
    }

    fn issue_certificate(
        &self,
        identity: &str,
        not_after: time::OffsetDateTime,
        usages: &[ExtendedKeyUsagePurpose],
    ) -> Result<CertifiedKey, BoxError> {
        let mut params = CertificateParams::new(vec!["localhost".to_owned()])?;
        let uri = format!("spiffe://haltgate/{identity}");
        params
            .subject_alt_names
            .push(SanType::URI(Ia5String::try_from(uri)?));
        params.not_before = rcgen::date_time_ymd(2001, 1, 1);
        params.not_after = not_after;
        params.extended_key_usages = usages.to_vec();
        let serial = NEXT_SERIAL.fetch_add(1, Ordering::Relaxed);
        params.serial_number = Some(serial.into());
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let cert = params.signed_by(&key, &self.issuer)?.pem();
        Ok(CertifiedKey {
            cert,
            key: key.serialize_pem(),
            serial,
        })
    }

    /// Returns a PEM-encoded certificate revocation list (CRL) that contains `serials`.
    pub fn revocation_list(&self, serials: &[u64]) -> Result<String, BoxError> {
        let at = rcgen::date_time_ymd(2020, 1, 1);
        let revoked = |serial: &u64| RevokedCertParams {
            serial_number: (*serial).into(),
            revocation_time: at,
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update: at,
            next_update: rcgen::date_time_ymd(2021, 1, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: serials.iter().map(revoked).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        Ok(list.signed_by(&self.issuer)?.pem()?)
    }
}

/// A running node, with its temporary directory and the CA that it trusts.
pub struct TestNode {
    pub dir: PathBuf,
    pub authority: Authority,
    pub server: Option<Running>,
}

static NEXT_SERIAL: AtomicU64 = AtomicU64::new(1_000);
static NEXT_NODE: AtomicU32 = AtomicU32::new(0);

impl TestNode {
    /// Starts a node with `settings` appended to its configuration, and waits until it is ready.
    pub async fn start(settings: &str) -> Result<Self, BoxError> {
        Box::pin(Self::start_with_clock(settings, Arc::new(SystemClock::default()))).await
    }

    /// Starts a node that reads the time from `clock`, and waits until it is ready.
    pub async fn start_with_clock(settings: &str, clock: Arc<dyn Clock>) -> Result<Self, BoxError> {
        let number = NEXT_NODE.fetch_add(1, Ordering::Relaxed);
        let dir = std::env::temp_dir().join(format!("haltgate-node-{}-{number}", std::process::id()));
        let _may_fail = fs::remove_dir_all(&dir);
        fs::create_dir_all(&dir)?;
        let authority = Authority::new()?;
        fs::write(dir.join("ca.pem"), &authority.pem)?;
        fs::write(dir.join("revoked.pem"), authority.revocation_list(&[])?)?;
        install_certificate(&dir, &authority.issue("node/1")?)?;
        let any_port = "127.0.0.1:0";
        let text = format!(
            "[node]\nid = 1\ndata_dir = \"data\"\n[listen]\ngrpc = \"{any_port}\"\npeer = \"{any_port}\"\nhttp = \"{any_port}\"\nhttps = \"{any_port}\"\n\
             [tls]\nca = \"ca.pem\"\ncert = \"node.pem\"\nkey = \"node.key\"\ncrl = \"revoked.pem\"\n\
             [cluster]\nbootstrap = true\nmembers = [{{ id = 1, peer = \"{any_port}\", grpc = \"{any_port}\" }}]\n\
             [timing]\nheartbeat_ms = 50\nelection_min_ms = 200\nelection_max_ms = 250\n\
             [log]\nlevel = \"off\"\n{settings}"
        );
        let file = dir.join("node.toml");
        fs::write(&file, text)?;
        let mut config = Config::load(&file)?;
        // A busy machine can exceed the default deadline. A request can still set a shorter one.
        config.limits.deadline_ms = 60_000;
        let node = Running::start_with_clock(config, clock).await?;
        let deadline = Instant::now() + Duration::from_secs(20);
        while !node.readiness_failures().is_empty() {
            if Instant::now() > deadline {
                return Err(format!("not ready: {:?}", node.readiness_failures()).into());
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(Self {
            dir,
            authority,
            server: Some(node),
        })
    }

    pub fn port(&self) -> u16 {
        self.server
            .as_ref()
            .map_or(0, |node| node.addresses().grpc.port())
    }

    /// Sends raw bytes to the HTTPS port and reads until the node closes the connection.
    pub async fn send_https(
        &self,
        client_cert: Option<&CertifiedKey>,
        request: &[u8],
    ) -> Result<String, BoxError> {
        let mut stream = self.open_https(client_cert, request).await?;
        let mut response = Vec::new();
        // The node may close the connection without a TLS `close_notify` alert.
        let _closed = stream.read_to_end(&mut response).await;
        Ok(String::from_utf8(response)?)
    }

    /// Sends raw bytes to the HTTPS port and returns the connection.
    pub async fn open_https(
        &self,
        client_cert: Option<&CertifiedKey>,
        request: &[u8],
    ) -> Result<impl tokio::io::AsyncRead + Unpin + use<>, BoxError> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(self.authority.pem.as_bytes())?)?;
        let config = ClientConfig::builder_with_provider(Arc::new(haltgate_http_client::crypto_provider()))
            .with_protocol_versions(&[&version::TLS13])?
            .with_root_certificates(roots);
        let config = match client_cert {
            None => config.with_no_client_auth(),
            Some(CertifiedKey { cert, key, .. }) => config.with_client_auth_cert(
                vec![CertificateDer::from_pem_slice(cert.as_bytes())?],
                PrivateKeyDer::from_pem_slice(key.as_bytes())?,
            )?,
        };
        let address = self.server.as_ref().and_then(|node| node.addresses().https);
        let tcp = tokio::net::TcpStream::connect(address.ok_or("no HTTPS port")?).await?;
        let name = ServerName::try_from("localhost")?;
        let mut stream = TlsConnector::from(Arc::new(config)).connect(name, tcp).await?;
        // The node responds to an oversized request early and closes the connection. The write then
        // fails, but the response can still be read.
        let _may_fail = stream.write_all(request).await;
        // The TLS layer buffers data that the socket did not accept immediately.
        let _may_fail = stream.flush().await;
        Ok(stream)
    }

    /// Connects to the gRPC port with a new certificate for `identity`.
    pub async fn connect(&self, identity: &str) -> Result<Channel, BoxError> {
        self.connect_with(Some(&self.authority.issue(identity)?)).await
    }

    /// Connects to the gRPC port with the given client certificate, or without one.
    pub async fn connect_with(&self, certificate: Option<&CertifiedKey>) -> Result<Channel, BoxError> {
        self.connect_to(self.port(), certificate).await
    }

    pub async fn connect_to(
        &self,
        port: u16,
        certificate: Option<&CertifiedKey>,
    ) -> Result<Channel, BoxError> {
        let mut tls = ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(&self.authority.pem))
            .domain_name("localhost");
        if let Some(CertifiedKey { cert, key, .. }) = certificate {
            tls = tls.identity(Identity::from_pem(cert, key));
        }
        let endpoint = Endpoint::from_shared(format!("https://127.0.0.1:{port}"))?;
        // A small flow control window applies backpressure quickly when a test stops reading.
        let endpoint = endpoint.initial_stream_window_size(65_535);
        Ok(endpoint.tls_config(tls)?.connect().await?)
    }

    /// Returns a gRPC client for the agent `bot-1` of the organization `acme`.
    pub async fn agent(&self) -> Result<ShackleDaemonClient<Channel>, BoxError> {
        Ok(ShackleDaemonClient::new(
            self.connect("org/acme/agent/bot-1").await?,
        ))
    }

    /// Gives the organization `acme` a budget of 5 USD, registers a session and returns its ID.
    pub async fn fund_and_register(
        &self,
        agent: &mut ShackleDaemonClient<Channel>,
    ) -> Result<String, BoxError> {
        let mut budgets = BudgetsClient::new(self.connect("cluster/admin/root").await?);
        budgets
            .set(set_request("budget".to_owned(), "org/acme/budget/total", "5"))
            .await?;
        let register = shackle::RegisterRequest {
            agent_id: "bot-1".to_owned(),
            ..Default::default()
        };
        Ok(agent.register(register).await?.into_inner().session_id)
    }

    /// Waits until all audit entries are sealed (signed) and the state stops changing, and returns
    /// the state hash.
    pub async fn state_hash(&self) -> Result<Vec<u8>, BoxError> {
        let mut cluster = ClusterClient::new(self.connect("cluster/auditor/ayo").await?);
        let mut last = Vec::new();
        for _ in 0..100 {
            let status = cluster
                .status(admin::ClusterStatusRequest {
                    with_state_hash: true,
                })
                .await?
                .into_inner();
            let is_sealed = status
                .chain_head
                .is_none_or(|head| head.sequence == status.sealed_to);
            if is_sealed && status.state_hash == last {
                return Ok(last);
            }
            last = status.state_hash;
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        Err("timed out waiting for the state to stop changing".into())
    }

    /// Waits until all audit entries are sealed (signed) and returns the last Raft log index. After
    /// that, the node writes nothing on its own.
    pub async fn last_log_index(&self) -> Result<u64, BoxError> {
        let mut cluster = ClusterClient::new(self.connect("cluster/auditor/ayo").await?);
        loop {
            let status = cluster
                .status(admin::ClusterStatusRequest::default())
                .await?
                .into_inner();
            if status
                .chain_head
                .is_some_and(|head| head.sequence == status.sealed_to)
            {
                // `status.last_log_index` can lag behind the state, but the index of its hash cannot.
                let with_hash = admin::ClusterStatusRequest {
                    with_state_hash: true,
                };
                return Ok(cluster.status(with_hash).await?.into_inner().state_hash_index);
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Sends a GET request to the plain HTTP port and returns the raw response.
    pub fn http_get(&self, path: &str) -> Result<String, BoxError> {
        let address = self
            .server
            .as_ref()
            .map(|node| node.addresses().http)
            .ok_or("stopped")?;
        let mut stream = TcpStream::connect(address)?;
        write!(
            stream,
            "GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"
        )?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        Ok(response)
    }

    pub async fn stop(mut self) {
        if let Some(node) = self.server.take() {
            node.stop().await;
        }
        STOPPED_NODE_DIRS.with_borrow_mut(|dirs| dirs.push(RemoveOnDrop(self.dir)));
    }
}

thread_local! {
    /// The directories to remove when the test's thread exits. The databases of a stopped node stay
    /// open until the test's runtime has shut down, and RocksDB sleeps for a second if its
    /// directory is missing when it closes.
    static STOPPED_NODE_DIRS: RefCell<Vec<RemoveOnDrop>> = const { RefCell::new(Vec::new()) };
}

struct RemoveOnDrop(PathBuf);

impl Drop for RemoveOnDrop {
    fn drop(&mut self) {
        let _may_fail = fs::remove_dir_all(&self.0);
    }
}

/// Installs the node's certificate and key.
pub fn install_certificate(dir: &Path, certificate: &CertifiedKey) -> Result<(), BoxError> {
    fs::write(dir.join("node.pem"), &certificate.cert)?;
    let key = dir.join("node.key");
    fs::write(&key, &certificate.key)?;
    fs::set_permissions(&key, fs::Permissions::from_mode(0o600))?;
    Ok(())
}

/// Builds a request for a call that costs 0.25 USD and whose parameters depend on `number`.
pub fn call(session_id: &str, number: u64) -> shackle::PreExecRequest {
    shackle::PreExecRequest {
        session_id: session_id.to_owned(),
        call_number: number,
        nonce: number,
        tool_name: "tool".to_owned(),
        params_json: format!("{{\"n\":{number}}}").into_bytes(),
        estimated_cost_usd: 0.25,
        ..Default::default()
    }
}

/// Returns the only balance of a budget or a scope.
pub async fn balance(user: &Channel, budget: &str) -> Result<admin::Balance, BoxError> {
    let get = admin::BudgetsGetRequest {
        budget: budget.to_owned(),
        ..Default::default()
    };
    let mut response = BudgetsClient::new(user.clone()).get(get).await?.into_inner();
    Ok(response.balances.pop().ok_or("there is no balance")?)
}
