//! The cases of sigstore-conformance, and the age of roots.

use std::fs;
use std::path::{Path, PathBuf};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::Value;
use sigstore_verify::trust_root::SIGSTORE_GITHUB_TRUSTED_ROOT;

use super::*;
use crate::values::duration;
use crate::values::public_key::PublicKey;

const IDENTITY: &str = "https://github.com/sigstore-conformance/extremely-dangerous-public-oidc-beacon/.github/workflows/\
                        extremely-dangerous-oidc-beacon.yml@refs/heads/main";

/// Each case that must fail, with words of the reason.
const REFUSED: [(&str, &str); 49] = [
    ("bundle-empty-certificate-chain", "no signing certificate"),
    ("bundle-from-wrong-instance", "unknown transparency log"),
    ("bundle-invalid-base64-signature", "invalid base64"),
    ("bundle-malformed-json", "EOF while parsing"),
    ("bundle-negative-log-index", "negative log index"),
    ("bundle-unknown-version", "invalid media type"),
    ("bundle-with-root-cert", "contains a root certificate"),
    ("checkpoint-bad-keyhint", "checkpoint has no valid signature"),
    ("checkpoint-wrong-roothash", "does not match checkpoint root hash"),
    ("dsse-invalid-sig", "invalid DSSE envelope signature"),
    ("dsse-mismatch-envelope", "DSSE payload hash mismatch"),
    ("dsse-mismatch-sig", "does not match any signature in Rekor entry"),
    ("inclusion-proof-corrupted-hash", "invalid inclusion proof"),
    ("incorrect-public-key", "invalid inclusion promise"),
    ("integrated-time-in-future", "certificate had expired"),
    ("intoto-expired-certificate", "certificate is not yet valid"),
    ("intoto-log-entry-mismatch", "log entry"),
    ("intoto-missing-inclusion-proof", "must have an inclusion proof"),
    ("intoto-set-outside-signing-cert-validity", "certificate had expired"),
    ("intoto-tsa-timestamp-outside-cert-validity", "certificate had expired"),
    ("invalid-checkpoint-signature", "checkpoint has no valid signature"),
    ("invalid-ct-key", "invalid signed certificate timestamp"),
    ("invalid-inclusion-proof", "inclusion proof has no checkpoint"),
    ("managed-key-no-key", "no signing certificate"),
    ("managed-key-wrong-key", "another key"),
    ("message-digest-mismatch", "the bundle's message digest"),
    ("rekor2-checkpoint-missing-log-signature", "no signatures found"),
    ("rekor2-checkpoint-missing-origin", "invalid checkpoint format"),
    ("rekor2-checkpoint-missing-root-hash", "missing root hash"),
    ("rekor2-checkpoint-missing-size", "invalid tree size"),
    ("rekor2-checkpoint-no-matching-signature", "does not match the entry's log"),
    ("rekor2-dsse-invalid-sig", "invalid DSSE envelope signature"),
    ("rekor2-dsse-mismatch-envelope", "digest mismatch"),
    ("rekor2-dsse-mismatch-sig", "does not match signature in Rekor entry"),
    ("rekor2-no-inclusion-proof", "must have an inclusion proof"),
    ("rekor2-no-timestamp", "no verified timestamp"),
    ("rekor2-timestamp-outside-trust-root-tsa-validity", "outside the validity period of the authority"),
    ("rekor2-timestamp-outside-tsa-cert-validity", "CertExpired"),
    ("rekor2-timestamp-payload-mismatch", "timestamp message hash mismatch"),
    ("rekor2-timestamp-untrusted-tsa-with-embedded-cert", "does not match any trusted TSA"),
    ("rekor2-timestamp-untrusted-tsa-without-embedded-cert", "does not match any trusted TSA"),
    ("rekor2-timestamp-with-incorrect-time", "certificate had expired"),
    ("set-invalid-signature", "invalid inclusion promise"),
    ("signature-mismatch", "invalid artifact signature"),
    ("trust-root-tlog-missing-validity-start", "missing field `start`"),
    ("wrong-hashedrekord-artifact", "digest mismatch"),
    ("wrong-hashedrekord-cert-and-sig", "does not match certificate in Rekor entry"),
    ("wrong-hashedrekord-entry", "digest mismatch"),
    ("wrong-material", "the bundle's message digest"),
];

/// The directory `test/assets/bundle-verify` of sigstore/sigstore-conformance, at commit a73de49.
fn cases() -> PathBuf {
    let folder = std::env::var_os("SIGSTORE_CONFORMANCE");
    folder.expect("set SIGSTORE_CONFORMANCE to test/assets/bundle-verify of sigstore/sigstore-conformance").into()
}

/// Three cases have a second flaw that is found first. Without it, they must fail for their own reason.
fn with_one_flaw(name: &str, text: String) -> String {
    let Ok(mut bundle) = serde_json::from_str::<Value>(&text) else { return text };
    let material = &mut bundle["verificationMaterial"];
    match name {
        "bundle-empty-certificate-chain_fail" | "bundle-with-root-cert_fail" => {
            material["tlogEntries"][0]["inclusionProof"] = Value::Null;
        }
        "rekor2-timestamp-with-incorrect-time_fail" => {
            let timestamp = &mut material["timestampVerificationData"]["rfc3161Timestamps"][0]["signedTimestamp"];
            *timestamp = timestamp.as_str().unwrap().replace('\n', "").into();
        }
        _ => return text,
    }
    bundle.to_string()
}

fn decide(case: &Path, edit: impl Fn(String) -> String) -> Result<(), String> {
    let text = |name: &str| fs::read_to_string(case.join(name)).ok();
    let artifact = fs::read(case.join("artifact")).or_else(|_| fs::read(case.join("../a.txt"))).unwrap();
    let bundle = edit(text("bundle.sigstore.json").unwrap());
    if let Some(key) = text("key.pub") {
        let bundle: Value = serde_json::from_str(&bundle).unwrap();
        let signature = BASE64_STANDARD.decode(bundle["messageSignature"]["signature"].as_str().unwrap()).unwrap();
        return PublicKey::parse(&key)?.verifies(&artifact, &signature).then_some(()).ok_or("another key".into());
    }
    let root =
        text("trusted_root.json").map_or(Ok(TrustedRoot::public()), |root| TrustedRoot::parse(&root).map(Arc::new))?;
    let found = root.verify(bundle.as_bytes(), SignedContent::File(&artifact)).map_err(|error| error.reason)?;
    assert_eq!(found.identity, text("identity").as_deref().unwrap_or(IDENTITY).trim(), "{}", case.display());
    assert_eq!(found.issuer, text("issuer").as_deref().unwrap_or(GITHUB).trim(), "{}", case.display());
    assert!(found.signed_ms.is_some(), "{}", case.display());
    Ok(())
}

#[test]
#[ignore = "needs SIGSTORE_CONFORMANCE"]
fn the_public_cases_are_decided_rightly_and_for_the_right_reasons() {
    let folder = cases();
    let cases = Vec::from_iter(folder.read_dir().unwrap().map(|entry| entry.unwrap().path()).filter(|it| it.is_dir()));
    let mut wrong = Vec::new();
    for case in &cases {
        let name = case.file_name().unwrap().to_str().unwrap();
        let expected = name.strip_suffix("_fail").map(|name| REFUSED.iter().find(|(listed, _)| *listed == name));
        assert_eq!(decide(case, |text| text).is_ok(), expected.is_none(), "{name}");
        match (decide(case, |text| with_one_flaw(name, text)), expected) {
            (Ok(()), None) => {}
            (Err(reason), Some(Some((_, words)))) if reason.contains(words) => {}
            (decided, _) => wrong.push(format!("{name}: {decided:?}")),
        }
    }
    wrong.sort();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert_eq!(cases.len(), 70);
}

#[test]
fn a_root_is_outdated_once_a_new_authority_is_overdue_or_all_have_ended() {
    let at = |day: &str| duration::since_epoch(&format!("{day}T00:00:00Z")).unwrap();
    let github = TrustedRoot::parse(SIGSTORE_GITHUB_TRUSTED_ROOT).unwrap();
    let public = TrustedRoot::public();
    assert!(!github.has_logs() && public.has_logs());
    assert_eq!(github.why_outdated(at("2026-12-01")), None);
    assert!(github.why_outdated(at("2027-03-01")).unwrap().ends_with("the newest is from 2026-06-12"));
    assert_eq!(public.why_outdated(at("2031-01-01")), None);
    assert!(public.why_outdated(at("2032-01-01")).unwrap().ends_with("valid after 2031-10-05"));
}

#[test]
fn what_is_not_one_usable_root_is_refused_with_advice() {
    let mut timeless: Value = serde_json::from_str(SIGSTORE_GITHUB_TRUSTED_ROOT).unwrap();
    let lines = format!("{timeless}\n{timeless}\n");
    timeless["timestampAuthorities"] = Value::Array(Vec::new());
    for (text, words) in [
        ("trusted_root.json", "the content of"),
        (&lines, "several roots"),
        ("\u{feff}{}", "missing field `mediaType`"),
        (r#"{"mediaType": "x", "tLogs": []}"#, "no field tLogs"),
        (r#"{"mediaType": "x"}"#, "no certificate authority"),
        (&timeless.to_string(), "neither a log nor"),
    ] {
        let refusal = TrustedRoot::parse(text).unwrap_err();
        assert!(refusal.contains(words), "{words}: {refusal}");
    }
}

#[test]
fn a_statement_that_would_take_too_much_memory_is_not_parsed() {
    let statement = "0,".repeat(VALUES_MAX + 1);
    let subject = Digest::of(Algorithm::Sha256, b"");
    let refused = TrustedRoot::public().verify(b"{}", SignedContent::Statement(statement.as_bytes(), &subject));
    assert!(refused.unwrap_err().reason.contains("at most 16 MiB"));
}

#[test]
fn a_huge_certificate_is_refused_before_it_is_decoded() {
    let root = TrustedRoot::public();
    for (size, is_too_large) in [(1000, false), (MATERIAL_MAX, true)] {
        let bundle = serde_json::json!({
            "mediaType": "application/vnd.dev.sigstore.bundle.v0.3+json",
            "verificationMaterial": {"certificate": {"rawBytes": BASE64_STANDARD.encode(vec![0; size])}},
            "messageSignature": {"signature": "AAAA"},
        });
        let refusal = root.verify(bundle.to_string().as_bytes(), SignedContent::File(b"")).unwrap_err();
        assert_eq!(refusal.reason.contains("at most 64 KiB"), is_too_large, "{}", refusal.reason);
    }
}
