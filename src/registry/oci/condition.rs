//! Conditions on tag changes: `If-Match` and `If-None-Match` of PUT and DELETE (RFC 9110, §13.1).

use actix_web::HttpRequest;
use actix_web::http::header::{IF_MATCH, IF_NONE_MATCH};
use flotilla_raft::Condition;

use crate::http::error::{Code, HttpError};
use crate::http::revision;

/// The condition of a request, if it has one. Unknown forms are refused, because ignoring them could make a change that
/// nobody wanted.
///
/// # Errors
/// 400 for any form but `If-Match: "<digest>"`, `If-Match: *` and `If-None-Match: *`.
pub(crate) fn of(request: &HttpRequest) -> Result<Option<Condition>, HttpError> {
    let if_match = revision::single_header(request, IF_MATCH).map_err(|_| refused())?;
    let if_none_match = revision::single_header(request, IF_NONE_MATCH).map_err(|_| refused())?;
    match (if_match, if_none_match) {
        (None, None) => Ok(None),
        (Some(etag), None) => parse(&etag).map(Some).ok_or_else(refused),
        (None, Some(etag)) if etag == "*" => Ok(Some(Condition::Absent)),
        _ => Err(refused()),
    }
}

/// Parses a value of `If-Match`: `*` or `"<digest>"`.
pub(crate) fn parse(text: &str) -> Option<Condition> {
    if text == "*" {
        return Some(Condition::Present);
    }
    let digest = text.strip_prefix('"')?.strip_suffix('"')?;
    digest.parse().ok().map(Condition::At)
}

fn refused() -> HttpError {
    let message = "expected one condition: If-Match: \"<digest>\" with the quotes, If-Match: * or If-None-Match: *";
    HttpError::bad_request(Code::Unsupported, message)
}

#[cfg(test)]
mod tests {
    use actix_web::test::TestRequest;
    use flotilla_storage::{Algorithm, Digest};

    use super::*;

    fn parsed(headers: &[(&'static str, &str)]) -> Result<Option<Condition>, ()> {
        let mut request = TestRequest::default();
        for header in headers {
            request = request.append_header(*header);
        }
        of(&request.to_http_request()).map_err(drop)
    }

    #[test]
    fn three_forms_are_understood_and_no_other() {
        let digest = Digest::of(Algorithm::Sha512, b"a");
        let quoted = format!("\"{digest}\"");
        assert_eq!(parsed(&[]), Ok(None));
        assert_eq!(parsed(&[("if-match", "*")]), Ok(Some(Condition::Present)));
        assert_eq!(parsed(&[("if-match", &quoted)]), Ok(Some(Condition::At(digest))));
        assert_eq!(parsed(&[("if-none-match", "*")]), Ok(Some(Condition::Absent)));
        let weak = format!("W/{quoted}");
        let list = format!("{quoted}, {quoted}");
        let bare = digest.to_string();
        for odd in [
            &[("if-match", weak.as_str())][..],
            &[("if-match", &list)],
            &[("if-match", &bare)],
            &[("if-match", "")],
            &[("if-none-match", &quoted)],
            &[("if-match", "*"), ("if-none-match", "*")],
            &[("if-match", &quoted), ("if-match", &quoted)],
        ] {
            assert_eq!(parsed(odd), Err(()), "{odd:?}");
        }
    }
}
