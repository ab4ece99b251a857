//! Which source takes precedence, and the errors for values that are refused.

use std::ffi::OsString;

use clap::{Args as _, FromArgMatches as _};

use super::*;

/// Loads a file (if not empty), an environment and flags.
fn load(file: &str, environment: &[(&str, &str)], flags: &[&str]) -> Result<Loaded, Refused> {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("f.toml");
    std::fs::write(&path, file).expect("a file");
    let mut arguments = vec!["serve".to_owned()];
    if !file.is_empty() {
        arguments.push(format!("--config={}", path.display()));
    }
    arguments.extend(flags.iter().map(|flag| (*flag).to_owned()));
    let matches = Flags::augment_args(clap::Command::new("serve")).get_matches_from(arguments);
    let flags = Flags::from_arg_matches(&matches).expect("good flags");
    Loaded::load(&flags, environment.iter().map(|(name, value)| (OsString::from(name), OsString::from(value))))
}

/// The error, without the directory of the file.
fn refusal(file: &str, environment: &[(&str, &str)], flags: &[&str]) -> String {
    let refused = load(file, environment, flags).expect_err("should be refused").to_string();
    match (refused.find("(/"), refused.find("f.toml")) {
        (Some(start), Some(end)) => format!("{}({}", &refused[..start], &refused[end..]),
        _ => refused,
    }
}

#[test]
fn defaults_make_a_cluster_of_one() {
    let config = load("", &[], &[]).expect("good settings").config;
    assert_eq!(config.listen.to_string(), "127.0.0.1:5000", "not open to the network without peers");
    assert_eq!(config.advertise_url, "http://127.0.0.1:5000");
    assert_eq!((config.peer_listen.to_string(), &*config.peer_advertise), ("127.0.0.1:7000".into(), "127.0.0.1:7000"));
    assert_eq!((config.initial_cluster_size, config.replicas, config.min_copies), (1, 3, 2));
    assert_eq!((config.max_manifest_size, config.max_blob_size), (ByteSize::mib(4), ByteSize::tib(2)));
    assert_eq!(config.upload_ttl, Duration::from_secs(24 * 60 * 60));
    assert_eq!(config.raft.heartbeat, Duration::from_millis(100));
}

#[test]
fn only_in_a_pod_does_the_wildcard_of_ipv4_include_ipv6() {
    let ports = |flags: &[&str]| {
        let environment = [("FLOTILLA_LISTEN", "0.0.0.0:5000"), ("FLOTILLA_ADMISSION_LISTEN", "0.0.0.0:8443")];
        let config = load("", &environment, flags).expect("good settings").config;
        format!("{} {} {}", config.listen, config.peer_listen, config.admission.listen.expect("given"))
    };
    assert_eq!(ports(&["--peer-advertise=a:7000"]), "0.0.0.0:5000 0.0.0.0:7000 0.0.0.0:8443");
    assert_eq!(ports(&["--peer-advertise=a:7000", "--kubernetes-release=a"]), "[::]:5000 [::]:7000 [::]:8443");
    assert_eq!(ports(&["--kubernetes-release=a"]), "[::]:5000 127.0.0.1:7000 [::]:8443");
}

#[test]
fn proxies_can_be_written_as_mapped_addresses() {
    let flag = "--trusted-proxies=::ffff:10.0.0.1,::ffff:10.1.0.0/112,10.2.0.0/16,fd00::/112,::/0";
    let proxies = load("", &[], &[flag]).expect("good settings").config.trusted_proxies;
    let proxies: Vec<_> = proxies.iter().map(ToString::to_string).collect();
    assert_eq!(proxies, ["10.0.0.1/32", "10.1.0.0/16", "10.2.0.0/16", "fd00::/112", "::/0"]);
}

#[test]
fn each_source_wins_over_the_one_before() {
    let file = "name = 'file'\nreplicas = 1\nbody_timeout = '1s'\n[raft]\nkeep = 10\n";
    let environment = [("FLOTILLA_NAME", "variable"), ("FLOTILLA_BODY_TIMEOUT", "2s"), ("FLOTILLA_RAFT_KEEP", "20")];
    let loaded = load(file, &environment, &["--name=flag", "--raft-keep", "30"]).expect("good settings");
    let config = &loaded.config;
    assert_eq!((config.name.as_str(), config.replicas, config.raft.keep), ("flag", 1, 30));
    assert_eq!(config.body_timeout, Duration::from_secs(2));
    assert_eq!(loaded.origin("raft.keep").to_string(), "flag --raft-keep");
    assert_eq!(loaded.origin("body_timeout").to_string(), "environment variable FLOTILLA_BODY_TIMEOUT");
    assert!(loaded.origin("replicas").to_string().ends_with("f.toml, line 2"));
    assert_eq!(loaded.origin("listen"), ValueOrigin::Default);
    assert_eq!(loaded.origin("min_copies"), ValueOrigin::Default);
}

#[test]
fn peers_are_a_list_in_every_source() {
    let expected = ["a:1", "b:1", "c:1"];
    let address = "--peer-advertise=a:1";
    let file = load("peers = ['a:1', 'b:1', 'c:1']", &[], &[address]).expect("good settings").config;
    let variable = load("", &[("FLOTILLA_PEERS", "a:1,b:1,c:1")], &[address]).expect("good settings").config;
    let flags = load("", &[], &[address, "--peers=a:1,b:1", "--peers=c:1"]).expect("good settings").config;
    for config in [file, variable, flags] {
        assert_eq!(config.peers, expected);
        assert_eq!((config.initial_cluster_size, config.min_copies), (3, 2));
    }
    let none = load("peers = ['a:1']", &[("FLOTILLA_PEERS", "")], &[]).expect("good settings").config;
    assert!(none.peers.is_empty());
}

#[test]
fn an_unknown_name_is_refused_in_file_and_environment() {
    assert_eq!(
        refusal("\nlisten = '0.0.0.0:1'\nlisten_on = 1", &[], &[]),
        "listen_on (f.toml, line 3): unknown setting; see `flotilla serve --help`"
    );
    assert_eq!(
        refusal("[raft]\n\nsnapshots = 1", &[], &[]),
        "raft.snapshots (f.toml, line 3): unknown setting; see `flotilla serve --help`"
    );
    assert_eq!(refusal("[rafts]\nkeep = 1", &[], &[]), "rafts (f.toml, line 1): unknown section");
    assert_eq!(
        refusal("", &[("FLOTILLA_PEER", "a:1")], &[]),
        "FLOTILLA_PEER (environment variable FLOTILLA_PEER): unknown setting; see `flotilla serve --help`"
    );
}

#[test]
fn a_bad_value_is_refused_with_key_source_and_reason() {
    assert_eq!(
        refusal("[raft]\nheartbeat = 100", &[], &[]),
        "raft.heartbeat (f.toml, line 2): \"100\": expected a duration with a unit, such as 60s, 12h or 7d"
    );
    assert_eq!(
        refusal("", &[("FLOTILLA_LOG_FORMAT", "xml")], &[]),
        "log_format (environment variable FLOTILLA_LOG_FORMAT): \"xml\": must be one of text, json"
    );
    assert_eq!(refusal("replicas = 0", &[], &[]), "replicas (f.toml, line 1): \"0\": expected a number from 1 to 7");
    assert_eq!(refusal("name = true", &[], &[]), "name (f.toml, line 1): this setting cannot be of type boolean");
    assert_eq!(refusal("name = ['a', 'b']", &[], &[]), "name (f.toml, line 1): this setting cannot be of type array");
    assert!(refusal("name = 'a", &[], &[]).starts_with("invalid TOML (f.toml, line 1): "));
    assert!(refusal("peers = ['a']", &[], &[]).contains("\"a\" is not a host and port"));
    assert!(refusal("listen = 'a'", &[], &[]).contains("expected an IP address and a port"));
    assert!(refusal("advertise_url = 'http://a/b'", &[], &[]).contains("without a path"));
    assert!(refusal("max_blob_size = '4 apples'", &[], &[]).contains("expected a size such as 4MiB"));
    assert!(refusal("data_dir = ''", &[], &[]).ends_with("must not be empty"));
    assert!(refusal("log_level = 'trace'", &[], &[]).contains("off, error, warn, info, debug"));
    assert!(refusal("log_level = 'flotilla=loud'", &[], &[]).starts_with("log_level (f.toml, line 1): "));
}

#[test]
fn settings_that_contradict_each_other_are_refused() {
    assert_eq!(
        refusal("", &[], &["--min-copies=3", "--replicas=2"]),
        "min_copies (flag --min-copies): min_copies (3) is more than replicas (2)"
    );
    assert!(refusal("[raft]\nelection_min = '200ms'", &[], &[]).starts_with("raft.election_min (f.toml, line 2): "));
    assert!(refusal("[raft]\nelection_max = '500ms'", &[], &[]).starts_with("raft.election_max (f.toml, line 2): "));
    // The error names the setting that was given, not the default that it contradicts.
    assert!(refusal("", &[], &["--raft-heartbeat=2s"]).starts_with("raft.heartbeat (flag --raft-heartbeat): "));
    assert!(refusal("", &[], &["--initial-cluster-size=3"]).starts_with("initial_cluster_size (flag "));
    assert!(refusal("", &[], &["--peers=a:1,a:1", "--peer-advertise=a:1"]).ends_with("a:1 is listed twice"));
    assert!(refusal("", &[], &["--peer-listen=0.0.0.0:5000"]).starts_with("peer_listen (flag "));
}

#[test]
fn the_secret_lies_with_the_data_unless_it_is_named() {
    let file = |flags: &[&str]| load("", &[], flags).expect("good settings").config.secret_file;
    assert_eq!(file(&["--data-dir=/d"]), PathBuf::from("/d/cluster.secret"));
    assert_eq!(file(&["--data-dir=/d", "--secret-file=s"]), PathBuf::from("s"));
}

#[test]
fn a_node_with_peers_elsewhere_must_say_where_it_is_itself() {
    assert!(refusal("", &[], &["--peers=a:7000,b:7000"]).starts_with("peer_advertise (default): must be set"));
    assert!(refusal("", &[], &["--peer-listen=127.0.0.1:0"]).starts_with("peer_advertise (default): must be set"));
    let local = load("", &[], &["--peers=127.0.0.1:7000,localhost:7001"]).expect("good settings").config;
    assert_eq!(local.peer_advertise, "127.0.0.1:7000");
    let bound = load("", &[], &["--peers=a:7000,b:7000", "--peer-listen=10.0.0.1:7000"]).expect("good settings").config;
    assert_eq!(bound.peer_advertise, "10.0.0.1:7000");
}

#[test]
fn variables_that_kubernetes_or_the_cli_set_are_no_settings() {
    let environment = [
        ("FLOTILLA_SERVICE_HOST", "10.0.0.1"),
        ("FLOTILLA_SERVICE_PORT_HTTP", "5000"),
        ("FLOTILLA_PORT", "tcp://10.0.0.1:5000"),
        ("FLOTILLA_PORT_5000_TCP_ADDR", "10.0.0.1"),
        ("FLOTILLA_URL", "http://a"),
        ("FLOTILLA_CONFIG", "f.toml"),
        ("FLOTILLA_BIN", "b"),
        ("FLOTILLA_KEEP", "1"),
    ];
    assert!(load("", &environment, &[]).is_ok());
}

/// `UPDATE_EXAMPLE=1` writes the file, so that the difference can be reviewed.
#[test]
fn the_example_explains_all_settings() {
    let mut text = "# All settings of a node. The values shown are the defaults, or say what to write.\n".to_owned();
    text += "# Each setting is also a flag (--raft-keep) and an environment variable (FLOTILLA_RAFT_KEEP).\n";
    let command = Config::augment_args(clap::Command::new("example"));
    let mut section = "";
    for argument in command.get_arguments() {
        let key = argument.get_id().as_str();
        let (table, name) = key.rsplit_once('.').unwrap_or(("", key));
        if table != section {
            section = table;
            text += &format!("\n[{section}]\n");
        }
        text += &format!("\n{}", comment(&argument.get_help().expect("a doc comment").to_string()));
        for value in argument.get_possible_values().iter().filter(|value| value.get_help().is_some()) {
            text += &comment(&format!("- {}: {}", value.get_name(), value.get_help().expect("a doc comment")));
        }
        text += &format!("#{name} = {}\n", example(argument));
    }
    let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy/flotilla.toml");
    if std::env::var_os("UPDATE_EXAMPLE").is_some() {
        std::fs::write(&path, &text).expect("can be written");
    }
    assert_eq!(std::fs::read_to_string(&path).expect("the example"), text);
    load(&text, &[], &[]).expect("a valid file");
}

/// The default of a setting as TOML, or a placeholder.
fn example(argument: &clap::Arg) -> String {
    let placeholder = argument.get_value_names().expect("a placeholder")[0].as_str();
    let default = argument.get_default_values().first().map(|value| value.to_string_lossy().into_owned());
    let value = default.unwrap_or_else(|| placeholder.trim_end_matches(",…").to_owned());
    let is_plain = ["BOOL", "COPIES", "ENTRIES", "NODES", "UPLOADS"].contains(&placeholder);
    match placeholder.ends_with(",…") {
        true => format!("[{value:?}]"),
        false if is_plain => value,
        false => format!("{value:?}"),
    }
}

/// Wraps a text into lines that begin with `#`.
fn comment(text: &str) -> String {
    let mut lines = vec!["#".to_owned()];
    for word in text.split_whitespace() {
        if lines.last().is_some_and(|line| line.chars().count() + word.chars().count() >= 100) {
            lines.push("#".to_owned());
        }
        lines.last_mut().expect("never empty").extend([" ", word]);
    }
    lines.join("\n") + "\n"
}

#[test]
fn values_mean_the_same_in_every_source_and_spelling() {
    for (key, written, meant) in [
        ("tls.names", "a.example, *.B.example,", "a.example,*.b.example"),
        ("cors_origins", "https://UI.example, https://b.example:443/", "https://ui.example,https://b.example"),
        ("peers", "127.0.0.1:7000, 127.0.0.1:7001", "127.0.0.1:7000,127.0.0.1:7001"),
        ("trusted_proxies", "10.0.0.0/8, ::1", "10.0.0.0/8,::1"),
        ("data_dir", "/var/lib/flotilla", "/var/lib/flotilla"),
        ("min_free", "1 gib", "1GiB"),
        ("upload_ttl", "7 Days", "7d"),
        ("replicas", "2", "2"),
        ("auth", "Off", "off"),
        ("tls.enabled", "TRUE", "true"),
        ("audit.stdout", "yes", "true"),
        ("log_level", "WARNING, flotilla=INFO", "warn,flotilla=info"),
    ] {
        let wanted = load(&format!("{key} = '{meant}'"), &[], &[]).expect(key).config;
        let variable = key.replace('.', "_").to_uppercase();
        let flag = key.replace(['.', '_'], "-");
        for value in [format!("{written} "), format!("\"{written}\"\r"), format!("\u{feff}'{written}'\n")] {
            for loaded in [
                load(&format!("{key} = {}", serde_json::json!(value)), &[], &[]),
                load("", &[(&format!("FLOTILLA_{variable}"), &value)], &[]),
                load("", &[], &[&format!("--{flag}={value}")]),
            ] {
                assert_eq!(loaded.expect(&value).config, wanted, "{value:?}");
            }
        }
    }
    let names = load("", &[("FLOTILLA_TLS_NAMES", "")], &[]).expect("good settings").config.tls.names;
    assert!(names.contains(&"localhost".to_owned()), "{names:?}");
}

#[test]
fn values_that_were_not_meant_are_refused() {
    for (line, said) in [
        ("audit.max_size = 10", "add a unit"),
        ("upload_ttl = '5M'", "M means months"),
        ("tls.names = ['https://a.example']", "without a scheme or a port"),
        ("tls.names = ['a.example', 'a.example:5000']", "without a scheme or a port"),
        ("tls.names = ['ä.example']", "Punycode"),
        ("cors_origins = ['https://*.example']", "wildcard"),
        ("data_dir = '~/flotilla'", "write the full path"),
        ("data_dir = '$HOME/flotilla'", "write the full path"),
    ] {
        let refusal = load(line, &[], &[]).expect_err(line);
        assert!(refusal.reason.contains(said), "{line}: {refusal}");
    }
    load("min_free = 10", &[], &["--min-free=1GiB"]).expect("overridden");
}

#[test]
fn errors_in_the_file_name_their_cause() {
    assert!(refusal("name = n1", &[], &[]).contains("texts need quotes"));
    assert!(refusal("[tls]\nreplicas = 3", &[], &[]).ends_with("`replicas` belongs above the first section"));
    assert!(refusal("heartbeat = '1s'", &[], &[]).ends_with("belongs in the section [raft]"));
}

#[test]
fn a_domain_gives_the_addresses_and_the_names_of_the_certificate() {
    let file = "domain = 'Registry.Example.com.'\npeers = ['N1', 'n2.other.example', 'n3:7001']";
    let config = load(file, &[], &["--name=n1"]).unwrap().config;
    assert_eq!(config.advertise_url, "https://n1.registry.example.com:5000");
    assert_eq!(config.peers, ["n1.registry.example.com:7000", "n2.other.example:7000", "n3:7001"]);
    assert_eq!(config.peer_advertise, config.peers[0]);
    assert_eq!(config.tls.names, ["127.0.0.1", "localhost", "n1.registry.example.com", "registry.example.com"]);

    let flags = ["--name=n1", "--peer-listen=[::]:7100", "--advertise-url=https://a.example"];
    let config = load(file, &[], &flags).unwrap().config;
    assert_eq!(config.peer_advertise, "n1.registry.example.com:7100");
    assert!(!config.is_left_out());
    assert_eq!(config.advertise_url, "https://a.example");
}

#[test]
fn a_domain_is_a_name_and_short_peers_need_one() {
    for domain in ["https://a.example", "a.example:5000", "*.example", "a..example", "10.0.0.1", ""] {
        assert!(refusal(&format!("domain = '{domain}'"), &[], &[]).contains("expected a DNS name"), "{domain}");
    }
    assert!(refusal("peers = ['n1']", &[], &[]).contains("`domain`"));
    assert!(refusal("domain = 'a.example'\npeers = ['n1', 'n1.a.example']", &[], &[]).contains("twice"));
    assert!(refusal(&format!("domain = '{}'", "a".repeat(253)), &[], &["--name=n1"]).contains("peer_advertise"));
}
