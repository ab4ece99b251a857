//! No message contains any part of a private key or of the cluster secret: two secrets with the same defect get the same
//! messages, wherever they are read.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::{Command, Output};

use anyhow::{Context, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use chaos_tests::cluster::binary;
use chaos_tests::ports;
use rcgen::{CertifiedKey, KeyPair, generate_simple_self_signed};

/// The characters of a secret that no message may contain in a row.
const WINDOW: usize = 8;

/// What happens to a secret on its way into a file.
type Defect = (&'static str, fn(&str) -> Vec<u8>);

const DEFECTS: [Defect; 10] = [
    ("the last line is missing", |text| text.trim_end().rsplit_once('\n').map_or("", |(rest, _)| rest).into()),
    ("cut off in the middle", |text| text[..text.len() / 2].into()),
    ("cut off, and its line ends are text", |text| text[..text.len() / 2].replace('\n', "\\n").into()),
    ("the first line is missing", |text| text.split_once('\n').map_or("", |(_, rest)| rest).into()),
    ("the first line is cut off", |text| text.replacen("KEY-----", "KEY--", 1).into()),
    ("a character that is not base64", |text| text.replace('\n', "!\n").into()),
    ("other bytes", |text| text.replace("\nM", "\nZ").into()),
    ("encrypted", |text| text.replace("PRIVATE", "ENCRYPTED PRIVATE").into()),
    ("another kind of key", |text| text.replace("PRIVATE", "RSA PRIVATE").into()),
    ("binary", |text| KeyPair::from_pem(text).map_or_else(|_| vec![0x30, 0, 1], |key| key.serialize_der())),
];

/// Where keys are read: a name, and the arguments with `FILE` for the file.
const WAYS: [(&str, &[&str]); 10] = [
    ("check-config", &["check-config", "--tls-cert", "CERT", "--tls-key", "FILE"]),
    ("as a certificate", &["check-config", "--tls-cert", "FILE", "--tls-key", "KEY"]),
    (
        "the webhooks",
        &["check-config", "--admission-listen=127.0.0.1:1", "--admission-tls-cert=CERT", "--admission-tls-key=FILE"],
    ),
    (
        "callers of the webhooks",
        &[
            "check-config",
            "--admission-listen=127.0.0.1:1",
            "--admission-tls-cert=CERT",
            "--admission-tls-key=KEY",
            "--admission-client-ca=FILE",
        ],
    ),
    ("serve", &["serve", "--tls-enabled=true", "--tls-cert", "CERT", "--tls-key", "FILE"]),
    (
        "node-setup",
        &["node-setup", "--registry=a.example", "--mirror=http://127.0.0.1:1", "--root=DIR", "--node-ca=FILE"],
    ),
    ("policy webhooks", &["policy", "webhooks", "--webhook-ca", "FILE", "--url", "http://127.0.0.1:1"]),
    ("the client", &["get", "settings", "--url", "https://127.0.0.1:1", "--node-ca", "FILE"]),
    ("the cluster secret", &["check-config", "--secret-file", "FILE"]),
    ("the secret of a client", &["get", "settings", "--url", "https://127.0.0.1:1", "--secret-file", "FILE"]),
];

/// A folder with a good certificate and its key, and the file with the secret.
struct Place(tempfile::TempDir);

impl Place {
    fn new() -> Result<Self> {
        let place = Self(tempfile::tempdir()?);
        let made = made()?;
        fs::write(place.file("CERT"), made.cert.pem())?;
        fs::write(place.file("KEY"), made.signing_key.serialize_pem())?;
        fs::create_dir(place.file("DIR"))?;
        Ok(place)
    }

    fn file(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Runs the program, with the names of files in its arguments replaced by their paths.
    fn run(&self, arguments: &[&str], variables: &[(&str, &str)]) -> Result<Output> {
        let paths = ["CERT", "KEY", "FILE", "DIR"].map(|name| (name, self.file(name).display().to_string()));
        let arguments = arguments.iter().map(|argument| {
            let (option, value) = argument.split_once('=').map_or(("", *argument), |(option, value)| (option, value));
            let path = paths.iter().find(|(name, _)| *name == value).map(|(_, path)| path);
            match (path, option) {
                (Some(path), "") => path.clone(),
                (Some(path), option) => format!("{option}={path}"),
                (None, _) => (*argument).to_owned(),
            }
        });
        let free = ports::free(2)?;
        let mut command = Command::new(binary()?);
        command.args(arguments).env_clear().envs(variables.iter().copied());
        command.env("FLOTILLA_DATA_DIR", self.file("data")).current_dir(self.0.path());
        command.env("FLOTILLA_LISTEN", format!("127.0.0.1:{}", free[0]));
        command.env("FLOTILLA_PEER_LISTEN", format!("127.0.0.1:{}", free[1]));
        Ok(command.output()?)
    }
}

fn made() -> Result<CertifiedKey<KeyPair>> {
    Ok(generate_simple_self_signed(["a.example".to_owned()])?)
}

fn new_secret() -> Result<String> {
    Ok(String::from_utf8(Command::new(binary()?).args(["secret", "new"]).output()?.stdout)?)
}

/// What the program says about a problem. Other lines have times and ports.
fn complaints(output: &Output) -> String {
    let said = String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned();
    if let Some((_, logged)) = said.split_once("node stopped: ") {
        return logged.to_owned();
    }
    let own = said.lines().skip_while(|line| !line.starts_with("flotilla: "));
    own.map(|line| format!("{line}\n")).collect()
}

/// Neither the text of a secret nor its bytes, as Rust prints them, may be in the output.
fn hides(output: &Output, secret: &[u8]) -> Result<()> {
    let said = String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned();
    let text = String::from_utf8_lossy(secret).into_owned();
    let lines = text.lines().filter(|line| !line.contains("-----") && line.is_ascii());
    for line in lines.map(|line| line.trim_start_matches("flotilla-secret:")) {
        for window in line.as_bytes().windows(WINDOW) {
            let text = String::from_utf8_lossy(window);
            ensure!(!said.contains(&*text), "it contains {text}: {said}");
        }
    }
    for window in secret.windows(WINDOW).filter(|window| !window.starts_with(b"-") && !window.ends_with(b"-")) {
        let numbers = window.iter().map(u8::to_string).collect::<Vec<_>>().join(", ");
        ensure!(!said.contains(&numbers), "it contains the bytes {numbers}: {said}");
    }
    Ok(())
}

#[test]
#[ignore = "slow"]
fn two_secrets_with_the_same_defect_get_the_same_message() -> Result<()> {
    let place = Place::new()?;
    for (way, arguments) in WAYS {
        let is_cluster_secret = way.contains("secret");
        for (defect, damage) in DEFECTS {
            let mut said = Vec::new();
            for _ in 0..2 {
                let secret = if is_cluster_secret { new_secret()? } else { made()?.signing_key.serialize_pem() };
                fs::write(place.file("FILE"), damage(&secret))?;
                let output = place.run(arguments, &[])?;
                hides(&output, secret.as_bytes()).with_context(|| format!("{way}, {defect}"))?;
                hides(&output, &damage(&secret)).with_context(|| format!("{way}, {defect}"))?;
                ensure!(!output.status.success(), "{way} accepts a secret that is {defect}");
                said.push(complaints(&output));
            }
            ensure!(!said[0].is_empty() && said[0] == said[1], "{way}, {defect}: {said:?}");
        }
    }
    Ok(())
}

#[test]
fn the_file_of_a_new_secret_is_private() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let path = folder.path().join("cluster.secret");
    let file = fs::File::create(&path)?;
    file.set_permissions(fs::Permissions::from_mode(0o644))?;
    ensure!(Command::new(binary()?).args(["secret", "new"]).stdout(file).status()?.success());
    ensure!(fs::metadata(&path)?.permissions().mode() & 0o777 == 0o600);
    Ok(())
}

#[test]
fn a_document_with_a_key_is_refused_without_repeating_it() -> Result<()> {
    let place = Place::new()?;
    for (defect, damage) in DEFECTS.into_iter().chain([("nothing", (|text| text.into()) as fn(&str) -> Vec<u8>)]) {
        for indent in ["", "    "] {
            let mut said = Vec::new();
            for _ in 0..2 {
                let key = made()?.signing_key.serialize_pem();
                let damaged = String::from_utf8_lossy(&damage(&key)).replace('\0', "");
                let lines: String = damaged.lines().map(|line| format!("{indent}{line}\n")).collect();
                let document = format!(
                    "kind: settings\nupstreams:\n- images: quay.io/**\n  repositories: quay/**\n  ca: |\n{lines}"
                );
                fs::write(place.file("FILE"), document)?;
                let output = place.run(&["apply", "--dry-run", "-f", "FILE"], &[])?;
                hides(&output, key.as_bytes()).with_context(|| defect.to_owned())?;
                ensure!(!output.status.success(), "it accepts a private key: {defect}");
                said.push(complaints(&output));
            }
            ensure!(!said[0].is_empty() && said[0] == said[1], "{defect}: {said:?}");
        }
    }
    Ok(())
}

#[test]
fn a_secret_in_the_place_of_its_path_is_not_repeated() -> Result<()> {
    let place = Place::new()?;
    let file = |place: &Place, key: &str| fs::write(place.file("FILE"), format!("[tls]\nkey = '''{key}'''\n"));
    let key = made()?.signing_key.serialize_pem();
    let bare = STANDARD.encode(made()?.signing_key.serialize_der());
    for secret in [STANDARD.encode(&key), key, bare, new_secret()?] {
        file(&place, &secret)?;
        let variable = |name| [(name, secret.as_str())];
        for (arguments, variables) in [
            (vec!["check-config", "--tls-key", &secret], &[][..]),
            (vec!["serve", "--secret-file", &secret], &[]),
            (vec!["check-config"], &variable("FLOTILLA_TLS_KEY")),
            (vec!["serve"], &variable("FLOTILLA_SECRET_FILE")),
            (vec!["get", "settings"], &variable("FLOTILLA_SECRET_FILE")),
            (vec!["check-config", "--config", "FILE"], &[]),
        ] {
            let output = place.run(&arguments, variables)?;
            hides(&output, secret.as_bytes())?;
            let said = complaints(&output);
            ensure!(output.status.code() == Some(2) && said.contains("expected the path of a file"), "{said}");
        }
    }
    Ok(())
}

#[test]
fn a_kubeconfig_keeps_its_secrets() -> Result<()> {
    let place = Place::new()?;
    let certificate = STANDARD.encode(made()?.cert.pem());
    for (defect, damage) in DEFECTS {
        let mut said = Vec::new();
        for _ in 0..2 {
            let key = made()?.signing_key.serialize_pem();
            let data = STANDARD.encode(damage(&key));
            fs::write(
                place.file("FILE"),
                kubeconfig(&format!("{{client-certificate-data: {certificate}, client-key-data: {data}}}")),
            )?;
            let output = place.run(&["serve", "--kubeconfig", "FILE"], &[])?;
            hides(&output, key.as_bytes()).with_context(|| defect.to_owned())?;
            hides(&output, data.as_bytes()).with_context(|| defect.to_owned())?;
            ensure!(!output.status.success(), "it accepts a key that is {defect}");
            said.push(complaints(&output));
        }
        ensure!(!said[0].is_empty() && said[0] == said[1], "{defect}: {said:?}");
    }
    fs::write(place.file("FILE"), kubeconfig("AVeryPrivateToken"))?;
    let output = place.run(&["serve", "--kubeconfig", "FILE"], &[])?;
    hides(&output, b"AVeryPrivateToken")?;
    ensure!(complaints(&output).contains("form of a kubeconfig file"), "{}", complaints(&output));
    Ok(())
}

fn kubeconfig(user: &str) -> String {
    format!(
        "apiVersion: v1\nkind: Config\ncurrent-context: a\nclusters:\n- {{name: a, cluster: {{server: 'https://127.0.0.1:1'}}}}\n\
         contexts:\n- {{name: a, context: {{cluster: a, user: a}}}}\nusers:\n- name: a\n  user: {user}\n"
    )
}

#[test]
fn certificates_and_keys_that_lost_their_line_ends_are_read() -> Result<()> {
    let place = Place::new()?;
    let made = made()?;
    let certificate = made.cert.pem();
    let key = made.signing_key.serialize_pem();
    let changes: [fn(&str) -> String; 4] = [
        |text| text.replace('\n', "\\n"),
        |text| text.replace('\n', " "),
        |text| text.replace('\n', ""),
        |text| format!("\u{feff}{}", text.replace('\n', "\r\n")),
    ];
    for change in changes {
        fs::write(place.file("CERT"), change(&certificate))?;
        fs::write(place.file("KEY"), change(&key))?;
        let output = place.run(&["check-config", "--tls-cert", "CERT", "--tls-key", "KEY"], &[])?;
        ensure!(output.status.success(), "{}", complaints(&output));
    }
    // Only certificates reach the machines.
    fs::write(place.file("FILE"), format!("{key}{}", certificate.replace('\n', "\r\n")))?;
    let arguments =
        ["node-setup", "--registry=a.example", "--mirror=http://127.0.0.1:1", "--root=DIR", "--node-ca=FILE"];
    let output = place.run(&arguments, &[])?;
    ensure!(output.status.success(), "{}", complaints(&output));
    let written = fs::read_to_string(place.file("DIR").join("etc/containerd/certs.d/a.example/ca.crt"))?;
    ensure!(written.ends_with(&certificate) && !written.contains("PRIVATE KEY"), "{}", written.len());
    Ok(())
}

#[test]
fn a_token_without_a_name_is_not_repeated() -> Result<()> {
    let token = "Q2hvc2VuQXRSYW5kb21Gb3JUaGlzVGVzdA";
    let output = Place::new()?.run(&["status", "--url", "http://127.0.0.1:1"], &[("FLOTILLA_USER", token)])?;
    ensure!(String::from_utf8_lossy(&output.stderr).contains("NAME:PASSWORD"), "{output:?}");
    hides(&output, token.as_bytes())
}

#[test]
fn a_password_in_a_url_is_not_repeated() -> Result<()> {
    let place = Place::new()?;
    let password = "Q2hvc2VuQXRSYW5kb21Gb3JUaGlzVGVzdA";
    for command in [
        "status --url http://LOGIN@127.0.0.1:1",
        "status --url LOGIN@127.0.0.1:1",
        "status http://LOGIN@127.0.0.1:1",
        "check-config --advertise-url ftp://LOGIN@127.0.0.1:1",
        "import LOGIN@127.0.0.1:1",
        "import docker://LOGIN@127.0.0.1:1",
        "import http://127.0.0.1:1 --credentials LOGIN",
        "export s3://LOGIN@bucket",
    ] {
        let arguments = command.replace("LOGIN", &format!("alice:{password}"));
        let output = place.run(&Vec::from_iter(arguments.split(' ')), &[("FLOTILLA_URL", "http://127.0.0.1:1")])?;
        ensure!(!output.status.success(), "{command} succeeds");
        hides(&output, password.as_bytes()).context(command)?;
    }
    Ok(())
}
