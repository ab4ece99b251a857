//! `flotilla check-config` finds what a start would find.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime};

use anyhow::{Result, ensure};
use chaos_tests::cluster::{binary, new_secret};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};

/// Runs the command after a line of shell. Returns its exit status and its complaints.
fn check(folder: &Path, before: &str, flags: &str) -> Result<(Option<i32>, String)> {
    let script = format!("{before}\nexec \"$0\" check-config {flags}");
    let output = Command::new("bash").current_dir(folder).args(["-c", &script]).arg(binary()?).output()?;
    Ok((output.status.code(), String::from_utf8(output.stderr)?))
}

/// Writes `NAME.crt` without its issuer, and `NAME.pem` with it.
fn issue(folder: &Path, name: &str, key: &KeyPair, ends: SystemTime) -> Result<()> {
    let authority_key = KeyPair::generate()?;
    let mut authority = CertificateParams::default();
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    authority.distinguished_name.push(DnType::CommonName, "Intermediate");
    let chain = authority.self_signed(&authority_key)?.pem();
    let mut wanted = CertificateParams::new(["127.0.0.1".to_owned()])?;
    wanted.not_after = ends.into();
    let own = wanted.signed_by(key, &Issuer::new(authority, authority_key))?.pem();
    fs::write(folder.join(format!("{name}.crt")), &own)?;
    Ok(fs::write(folder.join(format!("{name}.pem")), [own, chain].concat())?)
}

/// The certificate and the key of an authority.
fn authority(ends: SystemTime) -> Result<[String; 2]> {
    let key = KeyPair::generate()?;
    let mut authority = CertificateParams::default();
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    authority.distinguished_name.push(DnType::CommonName, "Root");
    authority.not_after = ends.into();
    Ok([authority.self_signed(&key)?.pem(), key.serialize_pem()])
}

#[test]
fn every_certificate_of_a_chain_is_reported_before_it_ends() -> Result<()> {
    let temporary = tempfile::tempdir()?;
    let folder = temporary.path();
    let day = Duration::from_secs(24 * 60 * 60);
    let secret = new_secret(&binary()?)?;
    let line = secret.lines().next().unwrap_or_default();
    for (name, ends) in [("ending", SystemTime::now() + 60 * day), ("ended", SystemTime::now() - day)] {
        fs::write(folder.join(name), format!("{line}\n{}", authority(ends)?.concat()))?;
    }
    let key = KeyPair::generate()?;
    fs::write(folder.join("key"), key.serialize_pem())?;
    issue(folder, "good", &key, SystemTime::now() + 60 * day)?;
    let [extra, _] = authority(SystemTime::now() - day)?;
    fs::write(folder.join("extra.pem"), fs::read_to_string(folder.join("good.pem"))? + extra.as_str())?;

    let files = "--tls-enabled true --tls-key key --tls-cert";
    for flags in ["--secret-file ended".to_owned(), format!("--secret-file ended {files} good.pem")] {
        let (status, said) = check(folder, "", &flags)?;
        ensure!(status == Some(0) && !said.contains("expire"), "{flags}: {status:?} {said}");
    }
    let ending = "the certificate authority in the cluster secret expires at";
    for (flags, expected_status, words) in [
        ("--secret-file ending --tls-enabled true".to_owned(), 0, ending),
        ("--secret-file ending --admission-listen 127.0.0.1:8443".to_owned(), 0, ending),
        ("--secret-file ended --tls-enabled true".to_owned(), 2, "the certificate authority expired at"),
        (format!("{files} extra.pem"), 0, "certificate 3 of the chain in `tls.cert`, \"CN=Root\", expired at"),
    ] {
        let (status, said) = check(folder, "", &flags)?;
        ensure!(status == Some(expected_status) && said.contains(words), "{flags}: {status:?} {said}");
    }
    Ok(())
}

#[test]
fn certificates_names_limits_and_settings_without_effect_are_reported() -> Result<()> {
    let temporary = tempfile::tempdir()?;
    let folder = temporary.path();
    let key = KeyPair::generate()?;
    let day = Duration::from_secs(24 * 60 * 60);
    fs::write(folder.join("key"), key.serialize_pem())?;
    fs::write(folder.join("secret"), new_secret(&binary()?)?)?;
    issue(folder, "good", &key, SystemTime::now() + 90 * day)?;
    issue(folder, "old", &key, SystemTime::now() - day)?;
    let tls = "--tls-enabled true --tls-key key --tls-cert";
    // No resolver accepts a label of this length, so no server is asked.
    let nowhere = format!("{}.invalid:7000", "a".repeat(64));
    let (status, said) = check(folder, "", &format!("{tls} good.pem"))?;
    ensure!(status == Some(0) && !said.contains("tls."), "{said}");
    for (before, flags, expected_status, words) in [
        ("", format!("{tls} old.pem"), 2, "the certificate expired at"),
        ("", format!("{tls} good.crt"), 0, "lacks the certificate of its issuer"),
        ("", format!("{tls} good.pem --advertise-url https://n1.example"), 0, "not valid for n1.example"),
        ("", "--tls-key key --tls-cert good.pem".into(), 0, "where the node serves plain HTTP"),
        ("", "--tls-enabled true --secret-file secret --tls-names n1.example".into(), 0, "may not issue it"),
        ("", format!("--peer-advertise {nowhere}"), 0, "no such host"),
        ("", "--peer-advertise 127.0.0.1:7001".into(), 0, "if something forwards 127.0.0.1:7001"),
        ("", "--peer-advertise 0.0.0.0:7000".into(), 0, "wildcard address"),
        ("", "--advertise-url https://127.0.0.1:5000".into(), 0, "the node serves plain HTTP on this port"),
        ("", "--peer-advertise 127.0.0.1:7000 --advertise-url http://127.0.0.2:5000".into(), 0, "if it has moved"),
        ("", "--advertise-url http://127.0.0.1:5001".into(), 0, "forwards it to `listen`"),
        ("", "--listen 192.0.2.1:5000".into(), 0, "not an address of this machine"),
        ("", "--auth off --audit-stdout true".into(), 0, "has no effect"),
        ("", "--min-free 1PiB".into(), 0, "pushes would be refused"),
        ("ulimit -n 256", String::new(), 0, "limit of open files is 256"),
        ("ulimit -d 200000", String::new(), 0, "memory is limited to"),
    ] {
        let (status, said) = check(folder, before, &flags)?;
        ensure!(status == Some(expected_status) && said.contains(words), "{before} {flags}: {status:?} {said}");
    }
    Ok(())
}
