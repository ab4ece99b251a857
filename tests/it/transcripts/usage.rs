//! What the program says about itself, and about commands that it does not know.

use anyhow::Result;

use super::transcript::Transcript;

#[test]
fn the_help_groups_the_commands() -> Result<()> {
    Transcript::offline().record(&["flotilla --help"])
}

#[test]
fn the_help_of_a_command_only_names_the_shared_options() -> Result<()> {
    Transcript::offline().record(&["flotilla audit -h"])
}

#[test]
fn a_group_without_a_subcommand_lists_them() -> Result<()> {
    Transcript::offline().record(&["flotilla tag"])
}

#[test]
fn the_version_is_printed() -> Result<()> {
    Transcript::offline().record(&["flotilla --version", "flotilla version"])
}

#[test]
fn typos_get_a_suggestion() -> Result<()> {
    Transcript::offline().record(&["flotilla stauts", "flotilla tag lsit app", "flotilla status --jsno"])
}

#[test]
fn habits_from_other_tools_lead_to_the_right_command() -> Result<()> {
    Transcript::offline().record(&["flotilla backup", "flotilla push app:v1", "flotilla delete team/app:v1"])
}

#[test]
fn completions_need_a_known_shell() -> Result<()> {
    Transcript::offline().record(&["flotilla completions cmd"])
}

#[test]
fn without_an_answer_the_exit_status_says_so() -> Result<()> {
    Transcript::offline().record(&["flotilla whoami", "flotilla tag list app", "flotilla status"])
}
