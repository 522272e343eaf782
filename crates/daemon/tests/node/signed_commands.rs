//! Signed orders at a node's doors (docs/internals/specification.md 23): a client that has only the specification, and a browser.

#![expect(clippy::unwrap_used, reason = "a test that breaks says where")]

use std::time::{SystemTime, UNIX_EPOCH};

use base64ct::{Base64, Encoding as _};
use rcgen::{KeyPair, SigningKey as _};
use tonic::metadata::MetadataValue;
use tonic::{Code, Request};
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::haltgate::admin::v1::credentials_client::CredentialsClient;
use wire::proto::haltgate::admin::v1::halts_client::HaltsClient;
use wire::proto::haltgate::admin::v1::identities_client::IdentitiesClient;

use crate::console::{Browser, get, post};
use crate::fixture::{Pair, Site};

const ROOT: &str = "cluster/admin/root";
const STOP: &str = "/console/stop";

fn signed<M>(message: M, root: &Pair, cluster: &str, order: &str) -> Request<M> {
    let at = u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_nanos()).unwrap();
    let text = format!("haltgate command v1\ncluster {cluster}\nby {ROOT}\nat {at}\n{order}");
    let signature = KeyPair::from_pem(&root.key)
        .unwrap()
        .sign(text.as_bytes())
        .unwrap();
    let both = MetadataValue::from_bytes(&[&at.to_be_bytes()[..], &signature].concat());
    let mut request = Request::new(message);
    request.metadata_mut().insert_bin("haltgate-signature-bin", both);
    request
}

/// A node that demands signatures of all but some; its admin, and its id.
async fn demanding() -> (Site, Pair, String) {
    let site = Site::start("").await.unwrap();
    let root = site.authority.issue(ROOT).unwrap();
    let mut identities = IdentitiesClient::new(site.connect_with(Some(&root)).await.unwrap());
    let now = identities
        .get_authorities(admin::IdentitiesGetAuthoritiesRequest {})
        .await
        .unwrap()
        .into_inner();
    let authorities = admin::Authorities {
        require_signed_commands: true,
        signing_exempt: vec!["org/globex/approver/*".to_owned()],
        ..now.authorities.unwrap()
    };
    let order = format!(
        "command set_authorities\nrequest a\nreason so\ntrust_domain haltgate\nauthority {}\nrequire_signed_commands true\n\
         signing_exempt org/globex/approver/*\n",
        Base64::encode_string(authorities.certificates.first().unwrap())
    );
    let set = admin::IdentitiesSetAuthoritiesRequest {
        request_id: "a".to_owned(),
        authorities: Some(authorities),
        justification: "so".to_owned(),
    };
    identities
        .set_authorities(signed(set, &root, &now.cluster_id, &order))
        .await
        .unwrap();
    (site, root, now.cluster_id)
}

async fn engage(site: &Site) {
    let engage = admin::HaltsEngageRequest {
        request_id: "e".to_owned(),
        scope: "org/acme".to_owned(),
        reason: "test".to_owned(),
        ..Default::default()
    };
    HaltsClient::new(site.connect(ROOT).await.unwrap())
        .engage(engage)
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_generated_client_stops_as_it_is_and_releases_with_a_signature() {
    let (site, root, cluster) = demanding().await;
    engage(&site).await;
    let mut halts = HaltsClient::new(site.connect_with(Some(&root)).await.unwrap());
    let release = admin::HaltsReleaseRequest {
        request_id: "r".to_owned(),
        scope: "org/acme".to_owned(),
        justification: "100% over".to_owned(),
        incident_id: String::new(),
    };
    let refused = halts.release(release.clone()).await.unwrap_err();
    assert!(
        refused.code() == Code::PermissionDenied && refused.message().contains("require_signed_commands"),
        "{refused}"
    );
    let order = "command release\nrequest r\nreason 100%25 over\nscope org/acme\n";
    halts
        .release(signed(release, &root, &cluster, order))
        .await
        .unwrap();

    let mut tenant = IdentitiesClient::new(site.connect("org/acme/admin/ann").await.unwrap());
    let shown = tenant
        .get_authorities(admin::IdentitiesGetAuthoritiesRequest {})
        .await
        .unwrap();
    assert_eq!(
        shown.into_inner().authorities.unwrap().signing_exempt,
        [""; 0],
        "others' people"
    );
    site.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_browser_releases_where_its_person_signed_for_its_link() {
    let (site, root, cluster) = demanding().await;
    engage(&site).await;
    let release = async |browser: Browser<'_>| {
        let page = get(&site, browser, STOP).await;
        let cookie = if browser.cookie.is_empty() {
            page.cookie()
        } else {
            browser.cookie
        };
        let fields = [
            ("form", page.hidden("form")),
            ("request_id", "r"),
            ("scope", "org/acme"),
            ("justification", "over"),
        ];
        post(&site, Browser { cookie, ..browser }, STOP, "", &fields)
            .await
            .text
    };
    let by_certificate = release(Browser {
        certificate: Some(&root),
        cookie: "",
    })
    .await;
    assert!(
        by_certificate.contains("the order is not signed"),
        "{by_certificate}"
    );

    let mut credentials = CredentialsClient::new(site.connect_with(Some(&root)).await.unwrap());
    for is_signed in [false, true] {
        let secret = daemon::ConsoleToken::generate().secret().to_owned();
        let key = decision::hex(&::audit::signed_command::browser_key(&secret).public());
        let open = admin::CredentialsOpenConsoleRequest { secret };
        let open = || match is_signed {
            true => signed(
                open.clone(),
                &root,
                &cluster,
                &format!("command open_console\nkey {key}\n"),
            ),
            false => Request::new(open.clone()),
        };
        credentials.open_console(open()).await.unwrap();
        let link = credentials
            .open_console(open())
            .await
            .expect("its answer was lost")
            .into_inner();
        assert_eq!(link.signing_unavailable, !is_signed);
        let opened = get(
            &site,
            Browser::default(),
            &format!("/console/enter?link={}", link.secret),
        )
        .await;
        let said = release(Browser {
            certificate: None,
            cookie: opened.cookie(),
        })
        .await;
        assert_eq!(said.contains("Could not release"), !is_signed, "{said}");
    }
    site.stop().await;
}
