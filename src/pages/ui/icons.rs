//! Icons: outlines on a grid of 16 by 16. They only repeat what a word beside them says.

use maud::{Markup, Render, html};

use crate::registry::image::Artifact;

/// An icon. Write `(Icon::Tag)` in a template.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::pages) enum Icon {
    Add,
    Blocked,
    Bug,
    Cache,
    Chart,
    Check,
    Clock,
    Copy,
    Delete,
    Download,
    File,
    Hook,
    Image,
    Info,
    Key,
    Log,
    Model,
    Promote,
    Robot,
    Search,
    Server,
    Settings,
    Signature,
    Tag,
    Team,
    Undo,
    User,
    Warning,
}

impl Icon {
    /// The icon for what a manifest describes.
    pub(in crate::pages) fn of(artifact: &Artifact) -> Self {
        match artifact {
            Artifact::Image => Self::Image,
            Artifact::Chart => Self::Chart,
            Artifact::Model | Artifact::DockerModel | Artifact::OllamaModel => Self::Model,
            Artifact::Files | Artifact::Other => Self::File,
        }
    }

    fn path(self) -> &'static str {
        match self {
            Self::Add => "M8 3v10M3 8h10",
            Self::Blocked => "M8 2a6 6 0 1 0 0 12A6 6 0 0 0 8 2zM3.8 3.8l8.4 8.4",
            Self::Bug => {
                "M5 6h6v4a3 3 0 0 1-6 0zM6 6V5a2 2 0 0 1 4 0v1M5 9H2M14 9h-3M5 6.5 3 5M11 6.5 13 5M5.3 11.5 3 13.5M10.7 11.5l2.3 2"
            }
            Self::Cache => "M5 11.5h-.5a3 3 0 0 1-.4-6 4 4 0 0 1 7.8 0 3 3 0 0 1-.4 6H11M8 8v6M6 12l2 2 2-2",
            Self::Chart => "M8 3.5a4.5 4.5 0 1 0 0 9 4.5 4.5 0 0 0 0-9zM8 1v14M1 8h14M3 3l10 10M13 3 3 13",
            Self::Check => "M8 2a6 6 0 1 0 0 12A6 6 0 0 0 8 2zM5.5 8.2l1.8 1.8 3.2-3.7",
            Self::Clock => "M8 2a6 6 0 1 0 0 12A6 6 0 0 0 8 2zM8 5v3.3l2.2 1.2",
            Self::Copy => "M6 6h8v8H6zM10 6V2H2v8h4",
            Self::Delete => "M2.5 4h11M6 4V2.5h4V4M4 4l.6 9.5h6.8L12 4M6.7 7v4M9.3 7v4",
            Self::Download => "M8 2v8M5 7l3 3 3-3M2.5 11v2.5h11V11",
            Self::File => "M3.5 2h6l3 3v9h-9zM9.5 2v3h3",
            Self::Hook => "M9 1.5 3.5 9h4L7 14.5 12.5 7h-4z",
            Self::Image => "M8 1.7l5.7 3v6.6L8 14.3l-5.7-3V4.7zM2.5 4.8 8 7.7l5.5-2.9M8 7.7v6.5",
            Self::Info => "M8 2a6 6 0 1 0 0 12A6 6 0 0 0 8 2zM8 7.5V11M8 5v.1",
            Self::Key => "M5 8a3 3 0 1 0 0 6 3 3 0 0 0 0-6zM7.2 8.8 13.5 2.5M11.5 4.5l2 2",
            Self::Log => "M3 2h10v12H3zM5.5 5.5h5M5.5 8h5M5.5 10.5h3",
            Self::Model => "M7 3l1.4 4.1L12.5 8.5 8.4 9.9 7 14 5.6 9.9 1.5 8.5l4.1-1.4zM12.5 1.5v3M11 3h3",
            Self::Promote => "M8 14V6M5 9l3-3 3 3M3 2.5h10",
            Self::Robot => "M3 5.5h10V13H3zM8 5.5v-3M6 8.5v1M10 8.5v1M1 8.5v2M15 8.5v2",
            Self::Search => "M7 2.5a4.5 4.5 0 1 0 0 9 4.5 4.5 0 0 0 0-9zM10.3 10.3 14 14",
            Self::Server => "M2 2.5h12V7H2zM2 9h12v4.5H2zM4.5 4.7h.1M4.5 11.2h.1",
            Self::Settings => "M2 4.5h7M12 4.5h2M2 11.5h2M7 11.5h7M9 3h3v3H9zM4 10h3v3H4z",
            Self::Signature => "M2.5 13.5l.7-3L11 2.7 13.3 5l-7.8 7.8zM9.5 4.2l2.3 2.3M9 13.5h4.5",
            Self::Tag => "M2 2h5.5L14 8.5 8.5 14 2 7.5zM5 5h.1",
            Self::Team => {
                "M6 3a2.3 2.3 0 1 0 0 4.6A2.3 2.3 0 0 0 6 3zM1.5 13.5a4.5 4 0 0 1 9 0M10.5 3.2a2.3 2.3 0 0 1 0 4.3M12 9.9a4 4 0 0 1 2.5 3.6"
            }
            Self::Undo => "M5.5 3 2.5 6l3 3M2.5 6h7a3.7 3.7 0 0 1 0 7.4H6",
            Self::User => "M8 2.5a2.7 2.7 0 1 0 0 5.4 2.7 2.7 0 0 0 0-5.4zM3 14a5 4.2 0 0 1 10 0",
            Self::Warning => "M8 2l6.5 11.5h-13zM8 6.5v3M8 11.5v.1",
        }
    }
}

impl Render for Icon {
    fn render(&self) -> Markup {
        html! { svg.icon viewBox="0 0 16 16" aria-hidden="true" { path d=(self.path()) {} } }
    }
}
