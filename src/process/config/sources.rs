//! The sources of settings: a TOML file, the environment, and the command line.
//!
//! All values are turned into `--flag=value`, and clap parses them with the parser of the field.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fmt;
use std::path::{Path, PathBuf};

use clap::builder::{PossibleValue, TypedValueParser};
use clap::error::{ContextKind, ContextValue};
use clap::parser::ValueSource;
use clap::{Args, FromArgMatches};
use toml::de::{DeTable, DeValue};

use super::{Config, reading};
use crate::values::{path, pem, syntax, text, url};

const PREFIX: &str = "FLOTILLA_";

/// Variables with our prefix that are not settings of a node, but are read by the CLI or by scripts that start nodes.
const OTHER_VARIABLES: [&str; 6] =
    ["FLOTILLA_CONFIG", "FLOTILLA_URL", "FLOTILLA_USER", "FLOTILLA_CA", "FLOTILLA_BIN", "FLOTILLA_KEEP"];

/// Settings with several values: lists in the file, separated by commas elsewhere.
const LISTS: [&str; 5] = ["peers", "cors_origins", "trusted_proxies", "tls.names", "admission.callers"];

/// The settings that are true or false.
const BOOLEANS: [&str; 7] = [
    "await_restore",
    "audit.without_auth",
    "audit.stdout",
    "tls.enabled",
    "kubernetes.role_optional",
    "kubernetes.access_reviews",
    "kubernetes.delete_unlisted",
];

/// The source of a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ValueOrigin {
    /// The value was not given.
    Default,
    /// A configuration file, and the line if it is known.
    File(PathBuf, Option<usize>),
    /// An environment variable.
    Variable(String),
    /// A command line flag.
    Flag(String),
}

impl fmt::Display for ValueOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => write!(f, "default"),
            Self::File(path, Some(line)) => write!(f, "{}, line {line}", path.display()),
            Self::File(path, None) => write!(f, "{}", path.display()),
            Self::Variable(name) => write!(f, "environment variable {name}"),
            Self::Flag(name) => write!(f, "flag {name}"),
        }
    }
}

/// Why a configuration was refused: the key, the source of its value, and the reason.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{key} ({origin}): {reason}")]
pub(crate) struct Refused {
    /// The setting, such as `raft.heartbeat`, or a problem of the whole file.
    pub(crate) key: String,
    /// The source of its value.
    pub(crate) origin: ValueOrigin,
    /// What is wrong, and how to correct it.
    pub(crate) reason: String,
}

impl Refused {
    pub(super) fn new(key: impl Into<String>, origin: ValueOrigin, reason: impl Into<String>) -> Self {
        Self { key: key.into(), origin, reason: reason.into() }
    }
}

/// The settings given on the command line, as text, and the file that `--config` names.
///
/// Flattened into a subcommand, it adds a flag for each setting.
#[derive(Clone, Debug, Default)]
pub(crate) struct Flags {
    file: Option<PathBuf>,
    values: Vec<(String, OsString)>,
}

impl Flags {
    /// Whether there is a configuration file.
    pub(crate) fn has_file(&self) -> bool {
        self.file.is_some()
    }

    /// No flags but `--config`.
    pub(crate) fn from_file(file: PathBuf) -> Self {
        Self { file: Some(file), values: Vec::new() }
    }
}

impl Args for Flags {
    fn augment_args(command: clap::Command) -> clap::Command {
        let file = clap::Arg::new("config")
            .long("config")
            .value_name("FILE")
            .env("FLOTILLA_CONFIG")
            .value_parser(path::option())
            .help(
                "TOML file with these settings. Environment variables (FLOTILLA_RAFT_KEEP for --raft-keep) and flags \
                 override it",
            );
        let keys = Config::keys();
        optional(Config::augment_args(command.arg(file))).mut_args(|argument| {
            let unparsed = Unparsed(argument.get_possible_values());
            if keys.iter().any(|key| argument.get_id() == key) { argument.value_parser(unparsed) } else { argument }
        })
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        Self::augment_args(command)
    }
}

/// Leaves the value of a flag to [`merge`], and keeps its choices for the help text.
#[derive(Clone)]
struct Unparsed(Vec<PossibleValue>);

impl TypedValueParser for Unparsed {
    type Value = ();

    fn parse_ref(&self, _: &clap::Command, _: Option<&clap::Arg>, _: &OsStr) -> Result<(), clap::Error> {
        Ok(())
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        Some(Box::new(self.0.iter().cloned()))
    }
}

impl FromArgMatches for Flags {
    fn from_arg_matches(matches: &clap::ArgMatches) -> Result<Self, clap::Error> {
        let given = |key: &String| matches.value_source(key) == Some(ValueSource::CommandLine);
        let values = Config::keys().into_iter().filter(given).map(|key| {
            let raw: Vec<&OsStr> = matches.get_raw(&key).into_iter().flatten().collect();
            let value = raw.join(OsStr::new(","));
            (key, value)
        });
        Ok(Self { file: matches.get_one("config").cloned(), values: values.collect() })
    }

    fn update_from_arg_matches(&mut self, matches: &clap::ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

/// The values that were given. Each has been accepted by its parser.
#[derive(Debug, Default)]
pub(super) struct Given(BTreeMap<String, GivenValue>);

#[derive(Debug)]
struct GivenValue {
    value: String,
    origin: ValueOrigin,
    flaw: Option<String>,
}

impl Given {
    pub(super) fn has(&self, key: &str) -> bool {
        self.0.contains_key(key)
    }

    pub(super) fn origin(&self, key: &str) -> ValueOrigin {
        self.0.get(key).map_or(ValueOrigin::Default, |given| given.origin.clone())
    }

    /// Refuses the first value that can be read, but is probably not what its author meant.
    pub(super) fn check(&self) -> Result<(), Refused> {
        for (key, given) in &self.0 {
            if let Some(flaw) = &given.flaw {
                return Err(Refused::new(key, given.origin.clone(), flaw));
            }
        }
        Ok(())
    }

    pub(super) fn origins(self) -> BTreeMap<String, ValueOrigin> {
        self.0.into_iter().map(|(key, given)| (key, given.origin)).collect()
    }

    /// Sets a value, unless one was given.
    pub(super) fn default_to(&mut self, key: &str, value: impl fmt::Display) {
        let default = GivenValue { value: value.to_string(), origin: ValueOrigin::Default, flaw: None };
        self.0.entry(key.to_owned()).or_insert(default);
    }

    pub(super) fn insert_checked(&mut self, key: String, value: String, origin: ValueOrigin) -> Result<(), Refused> {
        // `check-config` prints all values, and errors repeat them.
        if pem::is_secret(&value) {
            return Err(Refused::new(key, origin, "expected the path of a file, but this is the content of one"));
        }
        let command = command();
        let setting = command.get_arguments().find(|setting| setting.get_id() == &key).expect("the key is known");
        let (value, checked) = reading::read(setting, &value);
        match command.try_get_matches_from(flag(&key, &value)) {
            // As from `${NAMES:-}`. A certificate for no name would be of no use.
            Ok(_) if key == "tls.names" && value.is_empty() => {}
            Ok(_) => drop(self.0.insert(key, GivenValue { value, origin, flaw: checked.err() })),
            Err(error) => {
                return Err(Refused::new(key, origin, format!("{:?}: {}", url::without_login(&value), reason(&error))));
            }
        }
        Ok(())
    }
}

/// Collects the values from the file, the environment and the flags. Later sources override earlier ones.
pub(super) fn merge(
    flags: &Flags,
    environment: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<Given, Refused> {
    let mut given = Given::default();
    if let Some(path) = &flags.file {
        read_file(path, &mut given)?;
    }
    read_environment(environment, &mut given)?;
    for (key, value) in &flags.values {
        let origin = ValueOrigin::Flag(flag_name(key));
        let value = text(key, value.clone(), &origin)?;
        given.insert_checked(key.clone(), value, origin)?;
    }
    Ok(given)
}

/// Parses all values together. This cannot fail, because each was parsed on its own before.
pub(super) fn parse(given: &Given) -> clap::ArgMatches {
    let flags = given.0.iter().flat_map(|(key, given)| flag(key, &given.value));
    command().try_get_matches_from(flags).expect("each value was checked when it was read")
}

/// Makes all flags optional. Computed defaults are unknown to clap, which would demand a value otherwise.
fn optional(command: clap::Command) -> clap::Command {
    command.mut_args(|argument| argument.required(false))
}

fn command() -> clap::Command {
    optional(Config::augment_args(clap::Command::new("settings").no_binary_name(true).disable_help_flag(true)))
}

fn flag(key: &str, value: &str) -> Option<String> {
    // An empty text stands for an empty list. As a flag it would be a list with one empty element.
    let empty_list = LISTS.contains(&key) && value.is_empty();
    (!empty_list).then(|| format!("{}={value}", flag_name(key)))
}

fn flag_name(key: &str) -> String {
    format!("--{}", key.replace(['.', '_'], "-"))
}

fn variable_name(key: &str) -> String {
    format!("{PREFIX}{}", key.replace('.', "_").to_uppercase())
}

/// The reason in an error of clap, without the text about usage and flags.
fn reason(error: &clap::Error) -> String {
    if let Some(source) = std::error::Error::source(error) {
        return source.to_string();
    }
    match error.get(ContextKind::ValidValue) {
        Some(ContextValue::Strings(values)) if !values.is_empty() => format!("must be one of {}", values.join(", ")),
        _ => "must not be empty".to_owned(),
    }
}

fn text(key: &str, value: OsString, origin: &ValueOrigin) -> Result<String, Refused> {
    value.into_string().map_err(|_| Refused::new(key, origin.clone(), "is not UTF-8"))
}

fn read_environment(
    environment: impl IntoIterator<Item = (OsString, OsString)>,
    given: &mut Given,
) -> Result<(), Refused> {
    let keys: BTreeMap<String, String> = Config::keys().into_iter().map(|key| (variable_name(&key), key)).collect();
    for (name, value) in environment {
        let Some(name) = name.to_str().filter(|name| name.starts_with(PREFIX)) else {
            continue;
        };
        if OTHER_VARIABLES.contains(&name) || is_service_link(name) {
            continue;
        }
        let origin = ValueOrigin::Variable(name.to_owned());
        let Some(key) = keys.get(name) else {
            let reason = "unknown setting; see `flotilla serve --help`";
            return Err(Refused::new(name, origin, reason));
        };
        let value = text(key, value, &origin)?;
        given.insert_checked(key.clone(), value, origin)?;
    }
    Ok(())
}

/// Kubernetes sets these in every pod if there is a Service called `flotilla` or `flotilla-…`: `FLOTILLA_SERVICE_HOST`,
/// `FLOTILLA_SERVICE_PORT_HTTP`, `FLOTILLA_PORT`, `FLOTILLA_PORT_5000_TCP_ADDR`.
fn is_service_link(name: &str) -> bool {
    let (_, port) = name.split_once("_PORT").unwrap_or((name, "none"));
    name.ends_with("_SERVICE_HOST")
        || name.contains("_SERVICE_PORT")
        || port.is_empty()
        || port.strip_prefix('_').is_some_and(|port| port.starts_with(|c: char| c.is_ascii_digit()))
}

fn read_file(path: &Path, given: &mut Given) -> Result<(), Refused> {
    let at = |line| ValueOrigin::File(path.to_owned(), line);
    let content = text::read(path)
        .map_err(|error| Refused::new("cannot read the file", at(None), error.root_cause().to_string()))?;
    let line = |offset: usize| content.as_bytes().iter().take(offset).filter(|byte| **byte == b'\n').count() + 1;
    let document = DeTable::parse(&content).map_err(|error| {
        let line = error.span().map(|span| line(span.start));
        let text = line.and_then(|line| content.lines().nth(line - 1)).unwrap_or_default();
        Refused::new("invalid TOML", at(line), syntax::toml_cause(error.message(), text))
    })?;
    let known = Config::keys();
    for (name, value) in document.get_ref() {
        let origin = at(Some(line(name.span().start)));
        let DeValue::Table(section) = value.get_ref() else {
            insert_from_file(&known, name.get_ref().to_string(), value.get_ref(), origin, given)?;
            continue;
        };
        let prefix = format!("{}.", name.get_ref());
        if !known.iter().any(|key| key.starts_with(&prefix)) {
            return Err(Refused::new(name.get_ref().as_ref(), origin, "unknown section"));
        }
        for (name, value) in section {
            let origin = at(Some(line(name.span().start)));
            insert_from_file(&known, format!("{prefix}{}", name.get_ref()), value.get_ref(), origin, given)?;
        }
    }
    Ok(())
}

fn insert_from_file(
    known: &[String],
    key: String,
    value: &DeValue<'_>,
    origin: ValueOrigin,
    given: &mut Given,
) -> Result<(), Refused> {
    if !known.contains(&key) {
        let name = key.rsplit('.').next().unwrap_or_default();
        let reason = match known
            .iter()
            .find(|known| known.rsplit('.').next() == Some(name))
            .map(|known| known.split_once('.'))
        {
            Some(None) => format!("`{name}` belongs above the first section"),
            Some(Some((section, _))) => format!("`{name}` belongs in the section [{section}]"),
            None => "unknown setting; see `flotilla serve --help`".to_owned(),
        };
        return Err(Refused::new(key, origin, reason));
    }
    let plain = match value {
        DeValue::Boolean(value) if BOOLEANS.contains(&key.as_str()) => Some(value.to_string()),
        value => plain(value, LISTS.contains(&key.as_str())),
    };
    match plain {
        Some(value) => given.insert_checked(key, value, origin),
        None => Err(Refused::new(key, origin, format!("this setting cannot be of type {}", value.type_str()))),
    }
}

/// A TOML value, written as the value of a flag.
fn plain(value: &DeValue<'_>, list: bool) -> Option<String> {
    match value {
        DeValue::String(text) => Some(text.to_string()),
        DeValue::Integer(number) if number.radix() == 10 => Some(number.to_string()),
        DeValue::Array(items) if list => {
            let items: Option<Vec<String>> = items.iter().map(|item| plain(item.get_ref(), false)).collect();
            items.map(|items| items.join(","))
        }
        _ => None,
    }
}
