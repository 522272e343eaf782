//! Line icons on a grid of 16 by 16 units. Each constant is the data of one SVG path.

use maud::{Markup, html};

pub const OVERVIEW: &str = "M2 2h5v6H2zM9 2h5v3H9zM9 7h5v7H9zM2 10h5v4H2z";
pub const AGENT: &str = "M3 5.5h10v8H3zM8 5.5V2.5M6 9v1M10 9v1M1 8.5v2M15 8.5v2";
pub const SESSION: &str = "M2 3.5h6M5 8h7M8 12.5h6";
pub const APPROVAL: &str = "M14 8A6 6 0 1 1 2 8a6 6 0 0 1 12 0M5.5 8.2l1.8 1.8 3.2-3.7";
pub const SPEND: &str = "M2 14h12M4 11.5V8M8 11.5v-9M12 11.5v-6";
pub const BUDGET: &str = "M2 4h12v9H2zM2 4l9-2v2M14 7h-4v3h4";
pub const GUARD: &str = "M8 1.8l5.3 2v4c0 3-2.1 5.2-5.3 6.4C4.8 13 2.7 10.8 2.7 7.8v-4z";
pub const AUDIT: &str = "M3.5 1.8h6l3 3v9.4h-9zM6 8h4M6 11h4";
pub const CLUSTER: &str = "M2 2.5h12V7H2zM2 9h12v4.5H2zM4.5 4.75h1M4.5 11.25h1";
pub const KEY: &str = "M8 10.5a3 3 0 1 1-6 0 3 3 0 0 1 6 0M7.2 8.3L13.5 2M11 4.5l2 2";
pub const ACCOUNT: &str = "M11 5a3 3 0 1 1-6 0 3 3 0 0 1 6 0M2.5 14c.5-5 10.5-5 11 0";
pub const STOP: &str = "M5.5 1.8h5l3.7 3.7v5l-3.7 3.7h-5l-3.7-3.7v-5zM6.5 6v4M9.5 6v4";
pub const SEARCH: &str = "M11.5 7a4.5 4.5 0 1 1-9 0 4.5 4.5 0 0 1 9 0M10.3 10.3L14 14";
pub const MENU: &str = "M2 4h12M2 8h12M2 12h12";

/// Renders a decorative icon, which screen readers ignore.
pub fn icon(path: &'static str) -> Markup {
    html! { svg.icon viewBox="0 0 16 16" aria-hidden="true" { path d=(path) {} } }
}
