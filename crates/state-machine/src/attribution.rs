//! Combines the attributes of a credential, a session and a call.
//!
//! The team and the user belong to the session, and only credentials with the same ones can use it.
//! A credential's tags are taken from each call instead. Two keys that differ only in their tags
//! can therefore share a run, and each is charged for its own calls.

use std::borrow::Cow;

use haltgate_decision::Attribution;

use crate::command::PreExec;
use crate::row::Session;
use crate::row::call::CallAttribution;

impl Session {
    /// Returns the session's project directory if a proxy delivers the call.
    pub fn project_dir_of(&self, call: &PreExec) -> Option<&str> {
        self.project_dir.as_deref().filter(|_| call.recipient.is_some())
    }

    /// Returns the attribution of a call in this session. The credential's tags take precedence
    /// over the session's, and those over the call's.
    pub fn attribution_of(&self, call: Option<&PreExec>) -> Cow<'_, Attribution> {
        let mut all = Cow::Borrowed(self.attribution());
        let Some(call) = call else { return all };
        if let Some(supplied) = &call.attribution {
            for (name, value) in &supplied.tags {
                all.to_mut()
                    .tags
                    .entry(name.clone())
                    .or_insert_with(|| value.clone());
            }
        }
        if let Some(credential) = call.by.attribution.as_ref().filter(|set| !set.tags.is_empty()) {
            all.to_mut().tags.extend(credential.tags.clone());
        }
        all
    }
}

impl CallAttribution {
    /// Returns the attribution of a call, or `None` if it has no team, user or tags.
    pub(crate) fn new(session: &Session, call: &PreExec) -> Option<Box<Self>> {
        let values = session.attribution_of(Some(call));
        (*values != *Attribution::EMPTY).then(|| {
            Box::new(Self {
                values: values.into_owned(),
                credential_tags: call.by.attribution().tags.keys().cloned().collect(),
            })
        })
    }
}
