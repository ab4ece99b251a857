//! The README and the default values of a Helm chart.

use maud::{Markup, html};

use super::ImagePage;
use crate::http::error::HttpError;
use crate::pages::ui::{self, Icon, Tone};
use crate::registry::view::{Purpose, View};
use crate::trust::helm::{HelmFiles, ReadmeElement, ReadmePart};
use crate::trust::inspection::READ_TIMEOUT;

/// The README, in a panel that says whose text it is.
pub(super) async fn readme(page: &ImagePage<'_>) -> Result<Markup, HttpError> {
    let content = render(page, Purpose::Describe, |files| match &files.readme {
        Some(readme) => html! {
            div.readme { (parts(&readme.parts)) }
            @if readme.is_cut { (cut("helm show readme")) }
        },
        None => missing(files, "README"),
    });
    let content = content.await?;
    Ok(ui::card("README", &html! { small { "Written by the chart's publisher" } }, &content))
}

/// The tab with the default values.
pub(super) async fn values(page: &ImagePage<'_>) -> Result<Markup, HttpError> {
    if !page.is_chart() {
        return Ok(ui::empty(Icon::Chart, "No values to show", &html! {}));
    }
    // The client gets a file of a layer as it is, so the audit log notes that as a download.
    let content = render(page, Purpose::Download, |files| match &files.values {
        Some(values) if values.text.trim().is_empty() => ui::empty(Icon::File, "Its values.yaml is empty", &html! {}),
        Some(values) => html! {
            pre.file-text { code { (values.text) } }
            @if values.is_cut { (cut("helm show values")) }
        },
        None => missing(files, "values.yaml"),
    });
    content.await
}

/// Reads the files of the chart and turns them into markup, both on a blocking thread.
async fn render(page: &ImagePage<'_>, purpose: Purpose, show: fn(&HelmFiles) -> Markup) -> Result<Markup, HttpError> {
    let view = View::of(page.named.request)?;
    let repository = page.named.repository.clone();
    let digest = page.shown().digest;
    let examined = page.named.node.inspector.examine(&view, READ_TIMEOUT, move |examiner| {
        Ok(match examiner.helm_files(&repository, digest, purpose) {
            Ok(files) => show(&files),
            Err(reason) => ui::note(Tone::Warning, format!("This file cannot be shown, because {reason}.")),
        })
    });
    examined.await
}

fn missing(files: &HelmFiles, name: &str) -> Markup {
    if files.is_incomplete {
        let reason = "the chart's archive is damaged or takes too much work to unpack";
        return ui::note(Tone::Warning, format!("This file cannot be shown, because {reason}."));
    }
    ui::empty(Icon::File, format!("This chart has no {name}"), &html! {})
}

fn cut(command: &str) -> Markup {
    ui::note(Tone::Neutral, html! { "Only the beginning is shown. " code { (command) } " prints all of it." })
}

fn parts(all: &[ReadmePart]) -> Markup {
    html! { @for part in all { @match part {
        ReadmePart::Text(text) => { (text) }
        ReadmePart::Code(text) => { code { (text) } }
        ReadmePart::LineBreak => { br; }
        ReadmePart::Rule => { hr; }
        ReadmePart::Element(kind, inner) => { (element(kind, inner)) }
    } } }
}

fn element(kind: &ReadmeElement, inner: &[ReadmePart]) -> Markup {
    match kind {
        ReadmeElement::Paragraph => html! { p { (parts(inner)) } },
        // The page has the `h1`, and the panel the `h2`.
        ReadmeElement::Heading(1) => html! { h3 { (parts(inner)) } },
        ReadmeElement::Heading(2) => html! { h4 { (parts(inner)) } },
        ReadmeElement::Heading(3) => html! { h5 { (parts(inner)) } },
        ReadmeElement::Heading(_) => html! { h6 { (parts(inner)) } },
        ReadmeElement::Quote => html! { blockquote { (parts(inner)) } },
        ReadmeElement::CodeBlock => html! { pre { code { (parts(inner)) } } },
        ReadmeElement::Bullets => html! { ul { (parts(inner)) } },
        ReadmeElement::Numbers(first) => html! { ol start=(first) { (parts(inner)) } },
        ReadmeElement::Item => html! { li { (parts(inner)) } },
        ReadmeElement::Table(number) => table(*number, inner),
        ReadmeElement::Row => html! { tr { (parts(inner)) } },
        ReadmeElement::Cell => html! { td { (parts(inner)) } },
        ReadmeElement::Emphasis => html! { em { (parts(inner)) } },
        ReadmeElement::Strong => html! { strong { (parts(inner)) } },
        ReadmeElement::Strikethrough => html! { del { (parts(inner)) } },
        ReadmeElement::Link(address) => html! { a href=(address) rel="nofollow noreferrer" { (parts(inner)) } },
        ReadmeElement::Other => parts(inner),
    }
}

fn table(number: usize, rows: &[ReadmePart]) -> Markup {
    let [ReadmePart::Element(_, headings), body @ ..] = rows else { return html! {} };
    let head = html! { @for cell in headings { @match cell {
        ReadmePart::Element(_, inner) if !cell.is_blank() => { th { (parts(inner)) } }
        _ => { td {} }
    } } };
    ui::table(&format!("Table {number} of the README"), &head, &parts(body))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::trust::helm::Readme;

    /// The syntax of Markdown and of HTML, with what an attacker would put into it. Each line has several pieces.
    const PIECES: &str = r#"[a]( [a](< ![a]( [a] [a]: ) >) < > </ /> " ' ` ``` ~~ * ** _ # - 1. | \ = & &lt; &#106; &#9; &quot;
        <script> </script> <br <br> <img <svg <a <!-- --> <![CDATA[ href= src= onerror= onclick="a" style= a @
        javascript: JaVa script: data:text/html, vbscript: file:/// mailto: // /ui/account https://a.example/ HTTP:a"#;

    /// What makes pieces into blocks, and some whole constructs that chance would rarely put together.
    const GLUE: [&str; 9] = [
        " ",
        "\t",
        "\n",
        "\n\n",
        "\n> ",
        "\n\n| a |\n|-|\n| ",
        "[a](javascript:a)",
        "<vbscript:a>",
        "[a](https://a.example/\"onclick=\"a)",
    ];

    /// The elements that a README may become, apart from those with attributes.
    const PLAIN_ELEMENTS: &str =
        "p h3 h4 h5 h6 blockquote pre code ul li table thead tbody tr th td em strong del br hr";

    fn hostile_markdown() -> impl Strategy<Value = String> {
        let pieces = prop::sample::select(Vec::from_iter(PIECES.split_whitespace()));
        let glue = prop::sample::select(GLUE.to_vec());
        prop::collection::vec(prop_oneof![3 => pieces, 1 => glue], 0..40).prop_map(|chosen| chosen.concat())
    }

    /// Whether the text between `<` and `>` is one of the few tags that the renderer writes itself.
    fn is_harmless(tag: &str) -> bool {
        match tag.split('"').collect::<Vec<_>>()[..] {
            ["/a" | "/ol" | "/div"] => true,
            [name] => PLAIN_ELEMENTS.split(' ').any(|plain| plain == name.trim_start_matches('/')),
            ["a href=", address, " rel=", "nofollow noreferrer", ""] => {
                address.starts_with("https://") || address.starts_with("http://")
            }
            ["ol start=", _, ""] => true,
            ["div class=", "table", " role=", "region", " aria-label=", _, " tabindex=", "0", ""] => true,
            _ => false,
        }
    }

    proptest! {
        #[test]
        fn no_readme_becomes_a_script_an_event_handler_or_a_link_with_another_scheme(markdown in hostile_markdown()) {
            let html = shown(&markdown);
            for rest in html.split('<').skip(1) {
                prop_assert!(rest.split_once('>').is_some_and(|(tag, _)| is_harmless(tag)), "{}", html);
            }
        }
    }

    #[test]
    fn the_check_for_harmless_tags_refuses_others() {
        let link = |address: &str| format!("a href=\"{address}\" rel=\"nofollow noreferrer\"");
        assert!(is_harmless(&link("https://a.example/")));
        for tag in ["script", "p onclick=a", "p onclick=\"a\"", &link("javascript:a"), &link("https://a\" onclick=\"a")]
        {
            assert!(!is_harmless(tag), "{tag}");
        }
    }

    fn shown(markdown: &str) -> String {
        parts(&Readme::parse(markdown).parts).into_string()
    }

    #[test]
    fn only_the_text_of_html_and_images_is_shown() {
        for (markdown, expected) in [
            ("<script>alert(1)</script>", ""),
            ("<form action=/logout><button>Promote</button></form>", "<p>Promote<br></p>"),
            ("a <a class=button href=/x>b</a>", "<p>a b</p>"),
            ("![&lt;b&gt; logo](https://example.com/a.png)", "<p>&lt;b&gt; logo</p>"),
            ("&lt;script&gt; `<i>`", "<p>&lt;script&gt; <code>&lt;i&gt;</code></p>"),
            ("```\" class=\"command\n</pre>\n```", "<pre><code>&lt;/pre&gt;\n</code></pre>"),
            ("# a {#content .button}", "<h3>a {#content .button}</h3>"),
        ] {
            assert_eq!(shown(markdown), expected);
        }
    }

    #[test]
    fn only_absolute_web_addresses_are_links() {
        let expected = "<p><a href=\"https://example.com/%22x\" rel=\"nofollow noreferrer\">a</a></p>";
        assert_eq!(shown("[a](HTTPS://example.com/\"x 'title')"), expected);
        for address in [
            "javascript:alert(1)",
            "JaVa&#9;Script:alert(1)",
            "data:text/html,x",
            "/ui/account",
            "//example.com",
            "#content",
            "https://github.com@example.com",
        ] {
            assert_eq!(shown(&format!("[a]({address})")), "<p>a</p>", "{address}");
        }
        assert_eq!(shown("[![](https://example.com/a.png)](https://example.com)"), "", "a link needs a text");
    }

    #[test]
    fn headings_are_below_those_of_the_page_and_skip_no_level() {
        assert_eq!(shown("### a\n# b\n##\n###### c\n## d"), "<h3>a</h3><h3>b</h3><h4>c</h4><h4>d</h4>");
    }

    #[test]
    fn each_table_has_a_name_of_its_own_and_no_empty_heading() {
        let text = shown(&"| | a |\n|-|-|\n| b | c |\n\n".repeat(2));
        assert!(text.contains("Table 1 of the README") && text.contains("Table 2 of the README"), "{text}");
        assert!(text.contains("<td></td><th>a</th></tr></thead><tbody><tr><td>b</td><td>c</td></tr>"), "{text}");
    }
}
