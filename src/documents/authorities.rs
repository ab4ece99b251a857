//! The field `ca` of upstreams, issuers and hooks: certificate authorities that are trusted for this one server, besides those of
//! the system.

use reqwest::Certificate;
use rustls::RootCertStore;

use crate::values::pem::Pem;

/// The certificates in a `ca` that was checked before it was stored.
pub(crate) fn certificates(ca: Option<&str>) -> reqwest::Result<Vec<Certificate>> {
    let pem = ca.and_then(|ca| Pem::parse(ca.as_bytes()).ok());
    let found = pem.and_then(|pem| pem.certificates().ok()).unwrap_or_default();
    found.iter().map(|found| Certificate::from_der(found)).collect()
}

/// Checks a `ca`. Earlier releases accepted private keys in it, so they are only refused if it `is_new`.
///
/// # Errors
/// What is wrong, with a correction.
pub(super) fn check(ca: Option<&str>, is_new: bool) -> Result<(), String> {
    let Some(ca) = ca else { return Ok(()) };
    let pem = Pem::parse(ca.as_bytes()).map_err(|invalid| invalid.to_string())?;
    if is_new && ca.contains("PRIVATE KEY-----") {
        let reason = "remove the private key: only certificates belong here, and everyone with the permission audit \
                      can read them";
        return Err(reason.into());
    }
    let mut roots = RootCertStore::empty();
    for found in pem.certificates().map_err(|invalid| invalid.to_string())? {
        roots.add(found).map_err(|_| "a certificate is damaged: copy it again")?;
    }
    Ok(())
}
