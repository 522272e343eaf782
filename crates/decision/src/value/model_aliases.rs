//! The other names of a model, which the price table resolves.
//!
//! As with the spellings of a tool, a restriction applies if it matches any name, but a permission
//! needs a name that certainly means the same model. The table's ID does not, because the table
//! groups models that have the same price.

use crate::value::wildcard_pattern::Pattern;

crate::stored! {
    /// The names of a model other than the one that the caller sent. The price table is not
    /// replicated, so the receiving node puts them into the command.
    #[derive(Default)]
    pub struct ModelAliases {
        /// The caller's name without its prefix, if that prefix is the model's provider.
        0 unprefixed: Option<String>,
        /// The other names in lowercase, such as the table's ID with and without the provider. The
        /// last one must be that ID, because [`Self::listed_name`] returns it.
        1 others: Vec<String>,
    }
}

impl ModelAliases {
    /// Iterates over the aliases, starting with the one that is valid for permissions.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.unprefixed.iter().chain(&self.others).map(String::as_str)
    }

    /// Returns the table's ID, which can have a prefix, or `model` if it has no other name.
    pub fn listed_name<'a>(&'a self, model: &'a str) -> &'a str {
        self.names().last().unwrap_or(model)
    }

    /// Returns the names in lowercase to which restrictions apply, including the caller's name.
    pub fn restricted_names(&self, model: &str) -> Vec<String> {
        let names = std::iter::once(model).chain(self.names());
        names
            .filter(|name| !name.is_empty())
            .map(str::to_ascii_lowercase)
            .collect()
    }

    /// Returns whether a pattern in an allowlist permits the model that the caller named.
    pub fn is_permitted_by(&self, pattern: &Pattern, model: &str) -> bool {
        pattern.matches(model) || self.unprefixed.as_ref().is_some_and(|name| pattern.matches(name))
    }
}
