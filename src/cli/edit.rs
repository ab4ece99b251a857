//! `flotilla edit`: changes a document in the user's editor.

use std::io::{IsTerminal as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::PathBuf;
use std::process::Command;
use std::{env, fs};

use anyhow::{Context as _, bail, ensure};
use flotilla_raft::{DocumentKind, DocumentName};

use super::apply::Apply;
use super::kinds;
use super::teams::{self, TeamOwner};
use crate::api::documents::DocumentVersions;
use crate::client::api::{self, NoAnswer, Node};
use crate::client::documents::text_at;
use crate::documents::files;
use crate::documents::source::source_in;
use crate::terminal::confirm;
use crate::terminal::output::{complain, complain_of, path_argument, say, without_status_line};
use crate::values::text;

/// Change a document in your editor, or write a new one.
///
/// The editor is $VISUAL, $EDITOR or vi. One that opens a window must wait until you close it, as `code --wait` does. The
/// command then applies the text as `flotilla apply` does, unless somebody else has changed the document in the meantime.
/// A text that is not applied stays in a file that only you can read. To cancel, leave the text unchanged or empty.
///
/// Example: `flotilla edit policy/production`
#[derive(Debug, clap::Args)]
pub(super) struct Edit {
    /// The document, such as settings, access, policy/production or user/alice
    #[arg(value_name = "KIND/NAME", value_parser = kinds::document)]
    document: DocumentName,

    /// Do not ask, even if the document comes from Git, rules disappear, or images that are in use could not start again
    #[arg(short, long)]
    yes: bool,

    #[command(flatten)]
    node: Node,
}

/// The version of a document that is in force.
struct VersionInForce {
    revision: u64,
    actor: String,
    text: String,
}

/// Somebody else has changed the document. Editing the same text again does not help.
#[derive(Debug, thiserror::Error)]
#[error("{0} while you were editing it, so nothing was applied")]
struct EditConflict(String);

/// The file that is edited. It has a private directory, because documents contain hashes and editors write backups.
struct EditedFile {
    directory: PathBuf,
    path: PathBuf,
}

impl Edit {
    pub(super) fn run(self) -> anyhow::Result<()> {
        let editor = editor()?;
        let (revision, before) = api::run(self.beginning())?;
        self.warn_of_source(&before)?;

        let file = EditedFile::create(self.document.kind(), &before)?;
        // Said now, because Ctrl-C may end the command at any time.
        let what = if revision == 0 { "the new document " } else { "" };
        complain(format_args!("editing {what}{} in {}", self.document, file.path.display()));
        loop {
            let closed = file.open(&editor);
            if text::read(&file.path).is_ok_and(|text| text.trim().is_empty() || text.trim_end() == before.trim_end()) {
                file.remove();
                closed?;
                say("Nothing was changed.");
                return Ok(());
            }
            let applied = closed.and_then(|()| self.apply(&file, revision));
            // A change can take effect despite an error, and a node can leave out a part without one.
            if self.is_in_force(&file) {
                file.remove();
                return applied;
            }
            let path = path_argument(&file.path);
            let Err(error) = applied else {
                complain(format_args!("note: your text stays in {path}, because the stored one may differ from it"));
                return Ok(());
            };

            complain_of(&error);
            if error.is::<EditConflict>() {
                bail!("your text is in {path}: run `flotilla edit {}` again, and repeat your change", self.document);
            }
            if self.yes || !matches!(api::run(confirm::offer("Edit it again?")), Ok(true)) {
                let apply = format!("apply it with `flotilla apply --if-match {revision} -f {path}`");
                ensure!(!error.is::<NoAnswer>(), NoAnswer(format!("your text is kept: {apply}")));
                bail!("your text is kept: correct the file, then {apply}");
            }
        }
    }

    /// The text to edit, and its revision; 0 if the document does not exist. Fails if an owner could not apply it.
    async fn beginning(&self) -> anyhow::Result<(u64, String)> {
        let current = self.in_force().await?;
        if let Some(owner) = TeamOwner::of(&self.node).await? {
            owner.check_readable(&self.node, &self.document).await?;
            teams::check_no_source(&self.document, current.as_ref().map_or("", |current| current.text.as_str()))?;
        }
        if let Some(VersionInForce { revision, text, .. }) = current {
            return Ok((revision, text));
        }
        match teams::skeleton(&self.node, &self.document).await {
            Some(skeleton) => Ok((0, skeleton)),
            None => Ok((0, self.new_document()?)),
        }
    }

    async fn in_force(&self) -> anyhow::Result<Option<VersionInForce>> {
        let (DocumentVersions { versions, .. }, _) = self.node.get("/api/v1/documents").await?;
        let Some(version) = versions.into_iter().find(|version| version.document == self.document) else {
            return Ok(None);
        };
        let text = text_at(&self.node, &self.document, version.revision).await?;
        Ok(Some(VersionInForce { revision: version.revision, actor: version.actor, text }))
    }

    /// Whether the file is known to have the text that is in force.
    fn is_in_force(&self, file: &EditedFile) -> bool {
        let Ok(documents) = files::read(&file.path) else { return false };
        let Ok(Some(current)) = api::run(self.in_force()) else { return false };
        matches!(documents.as_slice(), [only] if only.text == current.text)
    }

    /// The text to begin with if the document does not exist.
    fn new_document(&self) -> anyhow::Result<String> {
        let name = &self.document;
        let kind = match kinds::kind(name.kind_text()) {
            Ok(kind) => kind,
            Err(known) => bail!("there is no document {name}: {known}"),
        };
        if let Some(command) = kinds::own_creation(kind) {
            bail!("there is no document {name}: add it with `{command}`");
        }
        if kind.has_default() && *name == DocumentName::default_of(kind) {
            return Ok(format!("kind: {kind}\n"));
        }
        Ok(format!("kind: {kind}\nname: {}\n", name.name()))
    }

    /// Asks before the editor opens, because that would hide a warning.
    fn warn_of_source(&self, text: &str) -> anyhow::Result<()> {
        let Some(source) = source_in(&self.document, text) else { return Ok(()) };
        complain(format_args!(
            "warning: {} comes from the source {source}, whose next run undoes your change: change it there, too",
            self.document
        ));
        if !self.yes {
            api::run(confirm::require("Edit it here?", "Nothing was changed"))?;
        }
        Ok(())
    }

    /// Applies the file if the document still has this revision; 0 if it did not exist.
    fn apply(&self, file: &EditedFile, mut revision: u64) -> anyhow::Result<()> {
        let name = &self.document;
        let documents = files::read(&file.path)?;
        let edited = match documents.as_slice() {
            [only] if only.name == *name => only,
            _ => bail!("the text must be the document {name} alone: `flotilla apply` adds others"),
        };
        // The node checks this again, but first the command would ask about rules that the other change has added.
        match api::run(self.in_force())? {
            // An earlier attempt that got no answer may have taken effect.
            Some(current) if current.text == edited.text => revision = current.revision,
            Some(current) if current.revision != revision => {
                let actor = if current.actor.is_empty() { "somebody" } else { current.actor.as_str() };
                bail!(EditConflict(format!("{actor} has changed {name}")));
            }
            None if revision != 0 => bail!(EditConflict(format!("{name} was deleted"))),
            _ => {}
        }
        Apply::of_file(file.path.clone(), revision, self.yes, self.node.clone()).run()
    }
}

/// The command of the editor, which may have arguments.
fn editor() -> anyhow::Result<String> {
    for variable in ["VISUAL", "EDITOR"] {
        if let Ok(editor) = env::var(variable)
            && !editor.trim().is_empty()
        {
            return Ok(editor);
        }
    }
    ensure!(
        std::io::stdin().is_terminal(),
        "there is no terminal for an editor: set EDITOR, or use `flotilla get` and `flotilla apply`"
    );
    Ok("vi".to_owned())
}

impl EditedFile {
    fn create(kind: DocumentKind, text: &str) -> anyhow::Result<Self> {
        let directory = env::temp_dir().join(format!("flotilla-edit-{:016x}", rand::random::<u64>()));
        let path = directory.join(format!("{kind}.yaml"));
        let write = || -> std::io::Result<()> {
            // This fails if anything has that name already.
            fs::DirBuilder::new().mode(0o700).create(&directory)?;
            fs::File::options().write(true).create_new(true).mode(0o600).open(&path)?.write_all(text.as_bytes())
        };
        write().with_context(|| format!("cannot write {}; TMPDIR chooses another directory", path.display()))?;
        Ok(Self { directory, path })
    }

    /// Runs the editor through the shell, as git does, and waits for it.
    fn open(&self, editor: &str) -> anyhow::Result<()> {
        let mut command = Command::new("sh");
        command.arg("-c").arg(format!("{editor} \"$@\"")).arg("sh").arg(&self.path);
        let status = without_status_line(|| command.status()).context("cannot run sh, which starts the editor")?;
        ensure!(status.success(), "the editor `{editor}` has failed ({status}); VISUAL or EDITOR chooses another one");
        Ok(())
    }

    fn remove(self) {
        if let Err(error) = fs::remove_dir_all(&self.directory) {
            complain(format_args!("warning: cannot delete {}: {error}", self.directory.display()));
        }
    }
}
