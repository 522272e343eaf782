//! The building blocks of pages. They turn values into HTML, and do not call RPCs.

pub(crate) mod chart;
pub(crate) mod format;
pub(crate) mod icons;
pub(crate) mod invisible;
pub(crate) mod params;
pub(crate) mod table;
pub(crate) mod url;
pub(crate) mod verdict;
pub(crate) mod widgets;
