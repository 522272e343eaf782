//! Checks issuers and users against their credentials and indexes.

use super::Check;
use crate::row::{Key, Row, User};

impl Check<'_> {
    pub(super) fn users(&mut self) {
        for (key, row) in self.rows {
            let is_consistent = self.is_user_row_consistent(key, row);
            self.require(is_consistent, || {
                format!("{key:?} disagrees with its issuer, its user or an index")
            });
        }
    }

    fn is_user_row_consistent(&self, key: &Key, row: &Row) -> bool {
        let exists = |key: Key| self.rows.contains_key(&key);
        match (key, row) {
            (Key::Issuer(name), _) => exists(Key::IssuerState(name.clone())),
            (Key::IssuerState(name), _) => exists(Key::Issuer(name.clone())),
            (Key::User(id), Row::User(user)) => {
                user.id() == *id
                    && user
                        .revocation_keys()
                        .iter()
                        .all(|identity| exists(Key::UserIndex(identity.clone(), id.clone())))
            }
            (Key::Subject(id), Row::Subject(pin)) => self
                .find_user(&pin.user)
                .is_some_and(|user| user.subject_id == *id),
            (Key::UserIndex(identity, id), _) => self
                .find_user(id)
                .is_some_and(|user| user.revocation_keys().contains(identity)),
            (Key::KeyIndex(.., id) | Key::LoginIndex(_, id), _) => exists(Key::Credential(id.clone())),
            (Key::Credential(id), Row::Credential(credential)) => {
                if !credential.index_key(id).is_none_or(exists) {
                    return false;
                }
                let Some(origin) = &credential.user else {
                    return true;
                };
                let Some(user) = self.find_user(&origin.member) else {
                    return false;
                };
                let holder = if credential.is_api_key() {
                    user.key_holder()
                } else {
                    user.member()
                };
                credential.holder == holder
                    && (credential.is_api_key() || origin.issuer.name == user.issuer.name)
                    && !user
                        .identities
                        .iter()
                        .any(|identity| exists(Key::Revoked(identity.clone())))
            }
            _ => true,
        }
    }

    fn find_user(&self, id: &str) -> Option<&User> {
        match self.rows.get(&Key::User(id.to_owned())) {
            Some(Row::User(user)) => Some(user),
            _ => None,
        }
    }
}
