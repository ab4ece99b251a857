//! The command line, with one file or folder for each subcommand.
//!
//! It **never** decides for the cluster: apart from `serve`, `dev` and the commands for a stopped node, it is a client of the API.
//!
//! Exit status: 0 for success, 1 for failure, 2 for invalid arguments or configuration, 4 for no answer.
//! `cluster status`, `drill` and `export` have their own meanings, described in their help texts.

mod access;
mod account;
mod apply;
mod audit;
mod block;
mod check_config;
mod cluster;
mod completions;
mod console;
mod credential_provider;
mod data_dir;
mod dev;
mod documents;
mod drill;
mod edit;
mod export;
mod follow;
mod fsck;
mod gc;
#[cfg(test)]
mod grammar_tests;
mod habits;
mod help;
mod hook;
mod image_names;
mod import;
mod inspect;
#[cfg(test)]
mod json_tests;
mod kinds;
mod lockout;
mod login;
mod node;
mod node_setup;
mod options;
mod policy;
mod preview;
mod promote;
#[cfg(test)]
mod reference_tests;
mod reporter;
mod repository;
mod reset_time;
mod retention;
mod running;
mod scanner;
mod scrub;
mod search;
mod secret;
mod serve;
mod shared_options;
mod space;
mod status;
mod stopped_images;
#[cfg(test)]
mod surface_tests;
mod tag;
mod tag_list;
mod teams;
mod undo;
mod unused;
mod watch;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::error::{ContextKind, ContextValue};
use clap::{ArgMatches, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

use crate::client::api;
use crate::terminal::input::EXIT_USAGE;
use crate::terminal::output::{self, complain, complain_of};
use crate::terminal::progress;
use crate::values::{pem, url};

/// The exit status if there is no answer, so that scripts can tell that from "no". `export` uses 3.
const EXIT_NO_ANSWER: u8 = 4;

/// A highly available OCI registry.
#[derive(Debug, Parser)]
#[command(name = "flotilla", version, propagate_version = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,

    /// Print tables as into a pipe: all columns, and whole digests
    #[arg(long, global = true)]
    wide: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    Login(login::LoginCommand),
    Logout(login::Logout),
    Whoami(login::Whoami),
    #[command(subcommand)]
    Registry(login::RegistryCommand),
    Serve(serve::Serve),
    #[command(subcommand)]
    Secret(secret::SecretCommand),
    Ca(secret::Ca),
    CheckConfig(check_config::CheckConfig),
    Dev(dev::Dev),
    Apply(apply::Apply),
    Edit(edit::Edit),
    Block(block::BlockCommand),
    Unblock(block::Unblock),
    Running(Box<running::RunningCommand>),
    #[command(flatten)]
    Documents(documents::DocumentsCommand),
    #[command(subcommand)]
    Cluster(cluster::Cluster),
    /// Print the state of the cluster (short for `cluster status`)
    ///
    /// Example: `flotilla status --wait 2m`
    Status(status::Status),
    Drill(drill::Drill),
    Export(export::ExportArguments),
    Fsck(fsck::Fsck),
    Import(import::ImportArguments),
    #[command(subcommand)]
    Gc(gc::Gc),
    #[command(subcommand)]
    Node(node::NodeCommand),
    NodeSetup(node_setup::NodeSetupArguments),
    CredentialProvider(credential_provider::CredentialProvider),
    #[command(subcommand)]
    Policy(policy::PolicyCommand),
    #[command(subcommand)]
    Repository(repository::RepositoryCommand),
    #[command(subcommand)]
    Retention(retention::Retention),
    #[command(subcommand)]
    Scrub(scrub::Scrub),
    #[command(subcommand)]
    Hook(hook::HookCommand),
    #[command(subcommand)]
    User(account::UserCommand),
    #[command(subcommand)]
    Robot(account::RobotCommand),
    #[command(subcommand)]
    Access(access::AccessCommand),
    Audit(audit::Audit),
    #[command(subcommand)]
    Tag(tag::TagCommand),
    Search(Box<search::Search>),
    Inspect(inspect::Inspect),
    Promote(promote::Promote),
    Undo(undo::Undo),
    #[command(subcommand)]
    Reporter(reporter::ReporterCommand),
    #[command(subcommand)]
    Follow(follow::SiteCommand),
    #[command(subcommand)]
    Scanner(scanner::ScannerCommand),
    Watch(watch::Watch),
    Completions(completions::Completions),
}

impl Command {
    /// Commands that run until they are stopped show no progress, nor do those that share the terminal with another program.
    fn shows_progress(&self) -> bool {
        !matches!(
            self,
            Self::Serve(_)
                | Self::Dev(_)
                | Self::Watch(_)
                | Self::Drill(_)
                | Self::CredentialProvider(_)
                | Self::Reporter(reporter::ReporterCommand::Run(_))
                | Self::Scanner(scanner::ScannerCommand::Run(_) | scanner::ScannerCommand::Trivy(_))
        )
    }
}

/// Runs the subcommand that the arguments name.
pub(crate) fn run() -> ExitCode {
    if let Some(place) = misplaced_secret() {
        complain(format_args!("{place}: expected the path of a file, but this is the content of one"));
        return ExitCode::from(EXIT_USAGE);
    }
    let program = Cli::command();
    let words = match habits::translated(&program, std::env::args_os().collect()) {
        Ok(words) => words,
        Err(advice) => {
            complain(advice);
            return ExitCode::from(EXIT_USAGE);
        }
    };
    let program = help::without_shared_options(help::grouped(help::with_verbs(program)));
    let arguments = program.try_get_matches_from(words).unwrap_or_else(|error| without_login(error).exit());
    let cli = Cli::from_arg_matches(&arguments).unwrap_or_else(|error| error.exit());
    if let Err(error) = options::complete_login(&arguments) {
        complain_of(&error);
        return ExitCode::from(EXIT_USAGE);
    }
    if wants_json(&arguments) {
        output::reserve_for_json();
    }
    if !cli.wide {
        output::fit_tables();
    }
    if cli.command.shows_progress() {
        progress::show();
    }
    // Its status 1 is an answer, which a refused login must not give.
    let is_question = matches!(cli.command, Command::Access(_) | Command::Scanner(scanner::ScannerCommand::Wait(_)));
    let success = |()| ExitCode::SUCCESS;
    let done = match cli.command {
        Command::Login(login) => login.run().map(success),
        Command::Logout(logout) => logout.run().map(success),
        Command::Whoami(whoami) => whoami.run().map(success),
        Command::Registry(registry) => registry.run().map(success),
        Command::Serve(serve) => serve.run(),
        Command::Secret(secret) => secret.run().map(success),
        Command::Ca(ca) => ca.run().map(success),
        Command::CheckConfig(check_config) => check_config.run(),
        Command::Dev(dev) => dev.run().map(success),
        Command::Apply(apply) => apply.run().map(success),
        Command::Edit(edit) => edit.run().map(success),
        Command::Block(block) => block.run(),
        Command::Unblock(unblock) => unblock.run(),
        Command::Running(running) => running.run(),
        Command::Documents(documents) => documents.run(),
        Command::Cluster(cluster) => cluster.run(),
        Command::Status(status) => status.run(),
        Command::Drill(drill) => drill.run(),
        Command::Export(export) => export.run(),
        Command::Fsck(fsck) => fsck.run(),
        Command::Import(import) => import.run(),
        Command::Gc(gc) => gc.run(),
        Command::Node(node) => node.run().map(success),
        Command::NodeSetup(node_setup) => node_setup.run().map(success),
        Command::CredentialProvider(provider) => provider.run().map(success),
        Command::Policy(policy) => policy.run(),
        Command::Repository(repository) => repository.run(),
        Command::Retention(retention) => retention.run(),
        Command::Hook(hook) => hook.run(),
        Command::Scrub(scrub) => scrub.run(),
        Command::User(user) => user.run(),
        Command::Robot(robot) => robot.run(),
        Command::Access(access) => access.run(),
        Command::Audit(audit) => audit.run(),
        Command::Tag(tag) => tag.run(),
        Command::Search(search) => search.run(),
        Command::Inspect(inspect) => inspect.run().map(success),
        Command::Promote(promote) => promote.run(),
        Command::Undo(undo) => undo.run(),
        Command::Reporter(reporter) => reporter.run().map(success),
        Command::Follow(follow) => follow.run(),
        Command::Scanner(scanner) => scanner.run(),
        Command::Watch(watch) => watch.run().map(success),
        Command::Completions(completions) => completions.run(Cli::command()).map(success),
    };
    output::end_status_line();
    let done = if changes_documents(&arguments) { done.map_err(api::if_not_admin) } else { done };
    done.unwrap_or_else(|error| {
        complain_of(&error);
        if is_question || error.is::<api::NoAnswer>() { ExitCode::from(EXIT_NO_ANSWER) } else { ExitCode::FAILURE }
    })
}

/// Whether the command reads documents in order to change them. For a preview, the permission to read may be enough.
fn changes_documents(arguments: &ArgMatches) -> bool {
    let Some(("apply" | "edit" | "rollback" | "delete" | "unblock" | "import", options)) = arguments.subcommand()
    else {
        return false;
    };
    let has = |flag: &str| matches!(options.try_get_one::<bool>(flag), Ok(Some(true)));
    let is_preview = has("dry_run") || (has("diff") && !has("yes") && !has("prune"));
    !is_preview
}

fn wants_json(arguments: &ArgMatches) -> bool {
    match arguments.subcommand() {
        Some((_, inner)) => wants_json(inner),
        None => matches!(arguments.try_get_one::<bool>("json"), Ok(Some(true))),
    }
}

/// clap repeats a value that it refuses.
fn without_login(mut error: clap::Error) -> clap::Error {
    for kind in [ContextKind::InvalidValue, ContextKind::InvalidArg, ContextKind::InvalidSubcommand] {
        if let Some(ContextValue::String(value)) = error.get(kind) {
            let shown = if image_names::ends_with_digits(value) { value.clone() } else { url::without_login(value) };
            error.insert(kind, ContextValue::String(crate::values::escape::line(&shown).into_owned()));
        }
    }
    error
}

/// The argument or variable that contains a secret instead of the path of its file. Messages would repeat it.
fn misplaced_secret() -> Option<String> {
    let is_secret = |value: &OsString| pem::is_secret(&value.to_string_lossy());
    let argument = std::env::args_os().position(|argument| is_secret(&argument));
    let mut variables = std::env::vars_os().map(|(name, value)| (name.to_string_lossy().into_owned(), value));
    let variable = variables.find(|(name, value)| name.starts_with("FLOTILLA_") && is_secret(value));
    argument.map(|number| format!("argument {number}")).or(variable.map(|(name, _)| name))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    /// clap only checks a subcommand when it is used.
    #[test]
    fn the_arguments_of_all_commands_are_consistent() {
        super::Cli::command().debug_assert();
    }
}
