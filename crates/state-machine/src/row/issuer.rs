//! Issuers: the identity providers whose tokens the cluster trusts.
//!
//! The receiving node verifies a token and maps its claims. The state machine never sees a token,
//! and only checks that the node used the issuer's current [revision](IssuerRef).

use std::collections::{BTreeMap, BTreeSet};

use haltgate_decision::identity::PROBE_ORGANIZATION;
use haltgate_decision::{AgentId, AttributeValue, Digest, DurationNs, Keyword, OrganizationId};

use crate::encoding::{Canonical, encoded_len};
pub use crate::principal::IssuerRef;
use crate::row::halt::FirstRequest;
use crate::row::refusal::InvalidError;

/// The maximum number of issuers, and of proposals. Setting an issuer reads all others.
pub const ISSUERS_MAX: usize = 64;
/// The maximum size of an issuer in bytes. Every sign-in reads it.
pub const ISSUER_BYTES_MAX: u64 = 16 * 1024;
/// The default of [`Issuer::agent`] for a login issuer.
pub const DEFAULT_AGENT: &str = "coding-agent";
/// The default of [`Issuer::user`] for a login issuer.
pub const DEFAULT_USER: &str = "{sub}";
/// The default of [`LoginSettings::scopes`].
pub const DEFAULT_SCOPES: &str = "openid profile email offline_access";
/// The default of [`LoginSettings::sign_in_interval`], which covers a weekend.
pub const DEFAULT_SIGN_IN_INTERVAL: DurationNs = DurationNs::from_secs(72 * 3600);
const SIGN_IN_INTERVAL_MAX: DurationNs = DurationNs::from_secs(90 * 24 * 3600);

haltgate_decision::stored! {
    /// The settings of an issuer, with all defaults filled in. See [`render`] for templates.
    #[derive(Default)]
    pub struct Issuer {
        /// The value of the `iss` claim.
        0 url: String,
        /// A value of the `aud` claim. For a login issuer, this is the client ID.
        1 audience: String,
        /// The URL of the public keys, or `None` to use discovery.
        2 keys_url: Option<String>,
        /// The permitted values of each required claim. A value can contain one `*`.
        3 require: BTreeMap<String, Vec<String>>,
        /// Whether `require` may be empty.
        4 allow_everyone: bool,
        /// The template of the organization.
        5 organization: String,
        /// The template of the agent.
        6 agent: String,
        /// The template of the team.
        7 team: Option<String>,
        /// The template of the user. A login issuer always has one.
        8 user: Option<String>,
        /// The settings of a login issuer, or `None` for a workload issuer.
        9 login: Option<LoginSettings>,
        /// The template of each tag.
        10 tags: BTreeMap<Keyword, String>,
    }

    /// The settings of an issuer with which people sign in.
    pub struct LoginSettings {
        /// The rules that grant roles.
        0 roles: Vec<RoleRule>,
        /// Explicit user names, by the `sub` claim.
        1 names: BTreeMap<String, AttributeValue>,
        /// The OAuth scopes to request, separated by spaces.
        2 scopes: String,
        /// The time after a user's last sign-in at which all of the user's credentials stop working.
        3 sign_in_interval: DurationNs,
        /// The URL of the company's LLM proxy.
        4 proxy_url: Option<String>,
        /// Whether the cost reports that come with a personal key are trusted.
        5 trust_reports: bool,
    }

    /// Grants a role to the users whose claim equals or contains a value.
    pub struct RoleRule {
        /// The path of the claim.
        0 claim: String,
        /// The required value.
        1 value: String,
        /// A role in the user's organization, such as `operator`, or one such as `cluster/admin`.
        2 role: String,
    }

    /// The part of an issuer that each request reads. It is a separate row so that it stays small.
    pub struct IssuerState {
        /// The current [revision](IssuerRef).
        0 revision: u64,
        /// The first revision with the current URLs and organization.
        1 first_trusted_revision: u64,
        /// A copy of [`LoginSettings::sign_in_interval`].
        2 sign_in_interval: Option<DurationNs>,
        /// The number of users that the issuer has created.
        3 users: u32,
        /// The last revision that narrowed `require` or changed `agent`, `team` or `tags`. Personal
        /// keys are suspended until their user has signed in with it or a later one.
        4 claims_revision: u64,
        /// A copy of [`LoginSettings::trust_reports`].
        5 trust_reports: bool,
    }

    /// A change that waits for a second admin.
    pub struct IssuerProposal {
        /// The proposed settings.
        0 issuer: Issuer,
        /// The first admin's request.
        1 requested: FirstRequest,
    }
}

impl Default for LoginSettings {
    fn default() -> Self {
        Self {
            roles: Vec::new(),
            names: BTreeMap::new(),
            scopes: DEFAULT_SCOPES.to_owned(),
            sign_in_interval: DEFAULT_SIGN_IN_INTERVAL,
            proxy_url: None,
            trust_reports: false,
        }
    }
}

impl Issuer {
    /// Returns the rules that grant roles.
    pub fn roles(&self) -> &[RoleRule] {
        self.login.as_ref().map_or(&[], |login| login.roles.as_slice())
    }

    /// Returns the digest that identifies these settings in the audit log.
    pub fn digest(&self) -> Digest {
        Canonical::new("haltgate issuer v1").put(0, self).digest()
    }

    /// Checks everything except the syntax of URLs, which the API layer checks.
    ///
    /// # Errors
    /// Returns [`InvalidError::Issuer`] for the first invalid key.
    pub fn validate(&self) -> Result<(), InvalidError> {
        let fits = encoded_len(self) <= ISSUER_BYTES_MAX;
        ensure(fits, "issuer", "must not exceed 16 KiB; shorten its lists")?;
        ensure(!self.url.is_empty(), "url", "is required")?;
        ensure(!self.audience.is_empty(), "audience", "or client_id is required")?;
        let is_restricted = |values: &Vec<String>| values.iter().all(|value| value != "*");
        ensure(
            self.allow_everyone || self.require.values().any(is_restricted),
            "require",
            "must restrict a claim; to accept every token of this issuer, set allow_everyone = true",
        )?;
        let has_values = self.require.values().all(|values| !values.is_empty());
        ensure(has_values, "require", "must list a value for each claim")?;
        let is_simple = self
            .require
            .values()
            .flatten()
            .all(|value| value.matches('*').count() <= 1);
        ensure(is_simple, "require", "must have at most one `*` in each value")?;
        check_template("organization", &self.organization, |text| {
            OrganizationId::parse(text).is_ok() && text != PROBE_ORGANIZATION
        })?;
        check_template("agent", &self.agent, |text| AgentId::parse(text).is_ok())?;
        for (key, template) in [("team", &self.team), ("user", &self.user)] {
            if let Some(template) = template {
                check_template(key, template, |text| AttributeValue::parse(text).is_ok())?;
            }
        }
        for template in self.tags.values() {
            check_template("tags", template, |text| AttributeValue::parse(text).is_ok())?;
        }
        let Some(login) = &self.login else { return Ok(()) };
        let has_claim = self.user.as_ref().is_some_and(|user| user.contains('{'));
        ensure(has_claim, "user", "must contain a claim, such as {email}")?;
        login.validate()
    }

    /// Returns whether replacing `old` with these settings could give anyone a role.
    pub fn needs_second_admin(&self, old: Option<&Self>) -> bool {
        // A proxy chooses the tool calls on other admins' machines, so one admin can only remove it.
        let has_no_proxy = self.login.as_ref().is_none_or(|login| login.proxy_url.is_none());
        let rest = |issuer: &Self| {
            let mut rest = issuer.clone();
            if let Some(login) = &mut rest.login {
                login.roles.clear();
                login.proxy_url.take_if(|_| has_no_proxy);
            }
            rest
        };
        !self.roles().is_empty()
            && old.is_none_or(|old| !is_subset(self.roles(), old.roles()) || rest(self) != rest(old))
    }

    /// Returns whether every token that `old` accepts keeps its identity and its roles.
    pub fn includes(&self, old: &Self) -> bool {
        let mapping = |issuer: &Self| Self {
            require: BTreeMap::new(),
            allow_everyone: false,
            login: issuer.login.as_ref().map(|login| LoginSettings {
                names: login.names.clone(),
                ..LoginSettings::default()
            }),
            ..issuer.clone()
        };
        mapping(self) == mapping(old)
            && is_subset(old.roles(), self.roles())
            && self.requires_no_more_than(old)
    }

    /// Returns whether all claims that satisfy the `require` of `old` also satisfy this one.
    pub(crate) fn requires_no_more_than(&self, old: &Self) -> bool {
        self.require
            .iter()
            .all(|(claim, values)| old.require.get(claim).is_some_and(|old| is_subset(old, values)))
    }

    /// Returns whether the organization has the literal start and end of the template.
    pub(crate) fn permits_organization(&self, organization: &OrganizationId) -> bool {
        let (template, id) = (&self.organization, organization.as_str());
        match template.split_once('{').zip(template.rsplit_once('}')) {
            Some(((start, _), (_, end))) => {
                id.starts_with(start) && id.ends_with(end) && id != PROBE_ORGANIZATION
            }
            None => template == id,
        }
    }

    /// Describes each setting for the audit log.
    pub(crate) fn describe(&self) -> Vec<String> {
        let audience_key = if self.login.is_some() {
            "client_id"
        } else {
            "audience"
        };
        let texts = [
            ("url", Some(&self.url)),
            (audience_key, Some(&self.audience)),
            ("keys_url", self.keys_url.as_ref()),
            ("organization", Some(&self.organization)),
            ("agent", Some(&self.agent)),
            ("team", self.team.as_ref()),
            ("user", self.user.as_ref()),
        ];
        let mut all = Vec::from_iter(
            texts
                .into_iter()
                .filter_map(|(key, text)| Some(format!("{key}={}", text?))),
        );
        all.extend(
            self.tags
                .iter()
                .map(|(name, template)| format!("tags.{name}={template}")),
        );
        all.extend(self.allow_everyone.then(|| "allow_everyone=true".to_owned()));
        all.extend(
            self.require
                .iter()
                .map(|(claim, values)| format!("require.{claim}={}", values.join("|"))),
        );
        if let Some(login) = &self.login {
            all.extend(
                login
                    .roles
                    .iter()
                    .map(|rule| format!("roles.{}={}:{}", rule.role, rule.claim, rule.value)),
            );
            all.extend(
                login
                    .names
                    .iter()
                    .map(|(subject, name)| format!("names.{subject}={name}")),
            );
            all.push(format!("scopes={}", login.scopes));
            all.push(format!("sign_in_interval={}s", login.sign_in_interval.secs()));
            all.extend(login.proxy_url.iter().map(|url| format!("proxy_url={url}")));
            all.extend(login.trust_reports.then(|| "trust_reports=true".to_owned()));
        }
        all
    }
}

impl LoginSettings {
    fn validate(&self) -> Result<(), InvalidError> {
        for rule in &self.roles {
            let role = rule.role.trim_prefix("cluster/");
            ensure(
                matches!(role, "approver" | "operator" | "auditor" | "admin"),
                "roles",
                "must name approver, operator, auditor or admin, with the prefix cluster/ for a cluster-wide role",
            )?;
            let is_complete = !rule.claim.is_empty() && !rule.value.is_empty();
            ensure(is_complete, "roles", "must each have a claim and a value")?;
        }
        let is_unique = BTreeSet::from_iter(self.names.values()).len() == self.names.len();
        ensure(is_unique, "names", "must give each subject a different name")?;
        let has_openid = self.scopes.split(' ').any(|scope| scope == "openid");
        ensure(has_openid, "scopes", "must include openid")?;
        ensure(
            (DurationNs::from_secs(1)..=SIGN_IN_INTERVAL_MAX).contains(&self.sign_in_interval),
            "sign_in_interval",
            "must be between one second and 90 days",
        )
    }
}

/// Replaces each `{claim.path}` in a template with the result of `claim`.
///
/// # Errors
/// Returns the first error of `claim`.
pub fn render<E>(template: &str, mut claim: impl FnMut(&str) -> Result<String, E>) -> Result<String, E> {
    let (mut text, mut rest) = (String::new(), template);
    while let Some((literal, tail)) = rest.split_once('{')
        && let Some((path, tail)) = tail.split_once('}')
    {
        text.push_str(literal);
        text.push_str(&claim(path)?);
        rest = tail;
    }
    text.push_str(rest);
    Ok(text)
}

fn check_template(key: &str, template: &str, is_valid: fn(&str) -> bool) -> Result<(), InvalidError> {
    ensure(!template.is_empty(), key, "is required")?;
    let is_valid_field = |field: &str| {
        let (path, patterns) = field.split_once('=').unwrap_or((field, "*"));
        let is_pattern = |text: &str| !text.is_empty() && text.matches('*').count() <= 1;
        !path.is_empty() && !field.contains('{') && patterns.split('|').all(is_pattern)
    };
    let sample = render(template, |field| {
        is_valid_field(field).then(|| "x".to_owned()).ok_or(())
    });
    ensure(
        sample.is_ok_and(|text| !text.contains(['{', '}']) && is_valid(&text)),
        key,
        "must be a valid name, in which each claim is written as {claim.path} or {claim.path=PATTERN}, with at most one `*`",
    )
}

fn ensure(is_valid: bool, key: &str, rule: &str) -> Result<(), InvalidError> {
    match is_valid {
        true => Ok(()),
        false => Err(InvalidError::Issuer(key.to_owned(), rule.to_owned())),
    }
}

fn is_subset<T: PartialEq>(part: &[T], all: &[T]) -> bool {
    part.iter().all(|item| all.contains(item))
}
