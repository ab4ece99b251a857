//! The revocations and the revoked passwords and tokens of all accounts, for backups.

use std::collections::BTreeSet;

use actix_web::{HttpRequest, HttpResponse, get, put, web};
use flotilla_raft::json::Object;
use flotilla_raft::secrets::{Fingerprint, REVOKED_MAX, RevocationRecord, RevocationRecords, affects_secrets};
use flotilla_raft::{DocumentName, WholeState as _};
use serde::{Deserialize, Serialize};

use super::account::AccountChanged;
use super::documents::{change, refused, unavailable};
use crate::documents::account_changes;
use crate::documents::revocations::{is_user, revocation_time};
use crate::http::error::HttpError;
use crate::http::freshness::Freshness;
use crate::http::request::query;
use crate::http::revision::at_revision;
use crate::node::Node;
use crate::values::duration;

/// The maximum size of a request, in bytes.
const BODY_MAX: u64 = 512 << 10;

/// What has been revoked for some accounts.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(as = EndedAccounts))]
pub(crate) struct RevokedAccounts {
    /// By name. A page without any is the last.
    pub(crate) accounts: Vec<RevokedAccount>,
}

/// What has been revoked for one account.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(as = EndedAccount))]
pub(crate) struct RevokedAccount {
    /// `user/NAME`, `robot/NAME`, `user/ISSUER/NAME`, `issuer/NAME` for all users of an issuer, or `revocations/default` if the
    /// account is not known.
    pub(crate) account: String,
    /// When its personal tokens and sessions were last revoked, in RFC 3339 format.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) revoked: Option<String>,
    /// The fingerprints of its former passwords or tokens, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) fingerprints: Vec<String>,
    /// The fingerprints of secrets that it still has, but that have been revoked and do not work.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) disabled: Vec<String>,
}

impl RevokedAccount {
    fn new(account: String, record: &RevocationRecord, disabled: &BTreeSet<Fingerprint>) -> Self {
        let revoked = if record.revoked_ms > 0 { Some(revocation_time(record.revoked_ms)) } else { None };
        let fingerprints = record.fingerprints.iter().map(ToString::to_string).collect();
        let disabled = record.fingerprints.iter().filter(|it| disabled.contains(it)).map(ToString::to_string).collect();
        Self { account, revoked, fingerprints, disabled }
    }

    fn record(&self) -> Result<RevocationRecord, String> {
        let is_document = self.account.parse::<DocumentName>().is_ok_and(|name| affects_secrets(&name));
        if !is_document && !self.account.strip_prefix("user/").is_some_and(is_user) {
            return Err("account: expected the name of a user, robot or issuer, such as user/alice".to_owned());
        }
        if self.fingerprints.len() > REVOKED_MAX {
            return Err(format!("fingerprints: at most {REVOKED_MAX} are allowed"));
        }
        let revoked = self.revoked.as_deref().map(duration::since_epoch).transpose();
        let fingerprints = self.fingerprints.iter().map(|text| text.parse()).collect::<Result<_, &str>>();
        Ok(RevocationRecord {
            revoked_ms: revoked.map_err(|reason| format!("revoked: {reason}"))?.unwrap_or_default().as_millis() as u64,
            fingerprints: fingerprints.map_err(|reason| format!("fingerprints: {reason}"))?,
        })
    }
}

/// Lists the revocations, and the fingerprints of passwords and tokens that have been revoked.
#[cfg_attr(test, utoipa::path(
    params(("after" = Option<String>, Query, description = "The last account of the previous page")),
    responses((status = 200, body = RevokedAccounts)),
))]
#[get("/api/v1/revocations")]
pub(super) async fn list_revocations(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let freshness = node.catch_up().await?;
    let revision = node.consensus.applied_index();
    let after = query(&request, "after").map(|after| after.to_string()).unwrap_or_default();
    let records = account_changes::records_after(&node.consensus, after).await?;
    let disabled = node.consensus.registry().disabled_secrets()?;
    let accounts =
        records.into_iter().map(|(account, record)| RevokedAccount::new(account, &record, &disabled)).collect();
    Ok(at_revision(revision, freshness, &RevokedAccounts { accounts }))
}

/// Adds one page of revocations and fingerprints, as from a backup. Those that exist stay.
#[cfg_attr(test, utoipa::path(
    request_body(content = RevokedAccounts),
    responses(
        (status = 200, body = AccountChanged),
        (status = 400, description = "An entry is invalid"),
    )
))]
#[put("/api/v1/revocations")]
pub(super) async fn add_revocations(
    node: web::Data<Node>,
    request: HttpRequest,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let (body, _memory) = node.read_body(&request, payload, BODY_MAX).await?;
    let Object(RevokedAccounts { accounts }) = serde_json::from_slice(&body)
        .map_err(|error| refused(format_args!("expected {{\"accounts\": […]}}: {error}")))?;
    let mut records = RevocationRecords::new();
    let mut disabled = Vec::new();
    for (number, revoked) in accounts.iter().enumerate() {
        let record = revoked.record().map_err(|reason| refused(format_args!("accounts[{number}].{reason}")))?;
        disabled.extend(record.fingerprints.iter().filter(|it| revoked.disabled.contains(&it.to_string())));
        if records.insert(revoked.account.to_lowercase(), record).is_some() {
            return Err(refused(format_args!("accounts[{number}].account: it is listed twice")));
        }
    }
    node.consensus.read_barrier().await?;
    let command = account_changes::addition(&node.consensus, records, disabled).await.map_err(unavailable)?;
    let revision = change(&node, command).await?;
    Ok(at_revision(revision, Freshness::Current, &AccountChanged { revision, unconfirmed: Vec::new() }))
}
