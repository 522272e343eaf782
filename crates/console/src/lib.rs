//! The web console, in which users decide approval requests, operate the kill switch and inspect
//! the cluster (docs/how-to/use-the-console.md).
//!
//! ```text
//!   request  ─► authentication (server) ─► CSRF token (auth) ─► CSRF check (form) ─► handler (pages)
//!                                                                                     │ RpcClient
//!   response ◄─ CSP and other headers ◄─ page layout (layout) ◄─ XSS escaping (html) ◄┘
//! ```
//!
//! The console calls the same RPCs as the CLI, and those RPCs perform all authorization and
//! validation. Pages are rendered on the server and work without JavaScript. `assets/script.js`
//! only adds live updates.

#![deny(missing_docs)]

mod auth;
mod events;
mod form;
mod html;
mod layout;
mod pages;
mod params_view;

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::http::header::CONTENT_TYPE;
use axum::middleware::from_fn;
use axum::response::Redirect;
use axum::routing::{get, post};
use gateway::RpcClient;

pub use auth::{AuthenticatedUser, Login, login_cookie, session_cookie, set_login_cookie};
pub use layout::security_headers;
pub use pages::sign_in::{
    OIDC_PATH, SIGN_IN_PATH, continue_sign_in, link_secret, reload_cross_site, sign_in_page,
};

/// The size limit of a form. It leaves space for edited arguments after percent-encoding.
const FORM_BYTES_MAX: usize = 256 << 10;

const STYLE: &str = "/console/style.css";
const SCRIPT: &str = "/console/script.js";
const ICON: &str = "/console/icon.svg";

/// Returns whether a path is a static asset, which is served without authentication.
pub fn is_public(path: &str) -> bool {
    [STYLE, SCRIPT, ICON].contains(&path)
}

/// Returns the console's router. The caller must add an [`AuthenticatedUser`] to each request and
/// apply [`security_headers`].
pub fn router(cluster: RpcClient) -> Router {
    let asset =
        |kind: &'static str, text: &'static str| get(move || async move { ([(CONTENT_TYPE, kind)], text) });
    let pages = Router::new()
        .route("/console", get(|| async { Redirect::to("/console/approvals") }))
        .route(SIGN_IN_PATH, get(pages::sign_in::open_link))
        .route("/console/sign-out", post(pages::sign_in::sign_out_user))
        .route("/console/events", get(events::stream))
        .route("/console/approvals", get(pages::approvals::list))
        .route(
            "/console/approvals/{id}",
            get(pages::approval_detail::show).post(pages::approval_detail::decide),
        )
        .route(
            "/console/stop",
            get(pages::kill_switch::show).post(pages::kill_switch::submit),
        )
        .route("/console/sessions", get(pages::sessions::list))
        .route(
            "/console/sessions/{id}",
            get(pages::sessions::show).post(pages::sessions::submit),
        )
        .route(
            "/console/budgets",
            get(pages::budgets::list).post(pages::budgets::change),
        )
        .route(
            "/console/guards",
            get(pages::guards::list).post(pages::guards::submit),
        )
        .route(
            "/console/audit",
            get(pages::audit::list).post(pages::audit::verify),
        )
        .route("/console/audit/{sequence}", get(pages::audit::show))
        .route("/console/cluster", get(pages::cluster::show))
        .route(
            "/console/keys",
            get(pages::api_keys::list).post(pages::api_keys::submit),
        )
        .route("/console/{*unknown}", get(pages::sign_in::not_found))
        .layer(DefaultBodyLimit::max(FORM_BYTES_MAX))
        .layer(from_fn(auth::csrf_layer));
    pages
        .route(
            STYLE,
            asset("text/css; charset=utf-8", include_str!("../assets/style.css")),
        )
        .route(
            SCRIPT,
            asset(
                "text/javascript; charset=utf-8",
                include_str!("../assets/script.js"),
            ),
        )
        .route(ICON, asset("image/svg+xml", include_str!("../assets/icon.svg")))
        .with_state(cluster)
}
