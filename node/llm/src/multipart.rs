//! Finds a field in a `multipart/form-data` body (RFC 7578). Pure.
//!
//! Workers parse the body again, and their parsers disagree on malformed input. So an ambiguous body has no readable
//! field.

use memchr::memmem;
use pontoon_net::text::split_unquoted;

/// The maximum number of headers of one part.
const PART_HEADERS_MAX: usize = 16;

/// The maximum length of a boundary (RFC 2046 5.1.1).
const BOUNDARY_MAX: usize = 70;

/// The content of the field with this name, if the body has one; `None` if it has several, or is ambiguous.
pub(crate) fn only_field<'a>(
    content_type: &str,
    body: &'a [u8],
    field: &str,
) -> Option<Option<&'a [u8]>> {
    let boundary = parameter(content_type.as_bytes(), "boundary")?;
    // Ollama ignores the content type, and reads the first JSON value.
    if !(1..=BOUNDARY_MAX).contains(&boundary.len()) || body.trim_ascii_start().starts_with(b"{") {
        return None;
    }
    // Some parsers also accept a delimiter after a bare line feed, so those are found, and rejected.
    let delimiter = [b"\n--", boundary].concat();
    let finder = memmem::Finder::new(&delimiter);
    let split = |rest: &'a [u8]| {
        let (before, after) = rest.split_at(finder.find(rest)?);
        Some((before.strip_suffix(b"\r")?, &after[delimiter.len()..]))
    };
    let mut rest = match body.strip_prefix(&delimiter[1..]) {
        Some(rest) => rest,
        None => split(body)?.1,
    };
    let mut found = None;
    while !rest.starts_with(b"--") {
        let (part, after) = split(rest)?;
        rest = after;
        let padding = part.iter().take_while(|byte| b" \t".contains(byte)).count();
        let part = part[padding..].strip_prefix(b"\r\n")?;
        let mut headers = [httparse::EMPTY_HEADER; PART_HEADERS_MAX];
        let httparse::Status::Complete((length, headers)) =
            httparse::parse_headers(part, &mut headers).ok()?
        else {
            return None;
        };
        let dispositions = headers
            .iter()
            .filter(|header| header.name.eq_ignore_ascii_case("content-disposition"));
        if has_name(only(dispositions)?.value, field)? && found.replace(&part[length..]).is_some() {
            return None;
        }
    }
    finder.find(rest).is_none().then_some(found)
}

/// Whether a part's `content-disposition` names this field; `None` if parsers may disagree.
fn has_name(disposition: &[u8], field: &str) -> Option<bool> {
    let is_field = parameter(disposition, "name")? == field.as_bytes();
    // Some parsers ignore quotes when they split, and take the first name.
    let ignoring_quotes = values(disposition.split(|byte| *byte == b';'), "name").next();
    (is_field == (ignoring_quotes == Some(field.as_bytes()))).then_some(is_field)
}

/// The value of a header's parameter; `None` if it is missing or repeated, has an escape, or has a form of RFC 2231.
fn parameter<'a>(header: &'a [u8], name: &str) -> Option<&'a [u8]> {
    let is_extended = |parameter: &[u8]| {
        let start = parameter
            .get(..=name.len())
            .and_then(|start| start.strip_suffix(b"*"));
        start.is_some_and(|start| start.eq_ignore_ascii_case(name.as_bytes()))
    };
    let value = only(values(split_unquoted(header, b';'), name))?;
    let is_plain = !value.contains(&b'\\') && !value.contains(&b'"');
    (is_plain && !split_unquoted(header, b';').any(is_extended)).then_some(value)
}

/// The values of the parameters with this name, without quotes.
fn values<'a>(
    parameters: impl Iterator<Item = &'a [u8]>,
    name: &str,
) -> impl Iterator<Item = &'a [u8]> {
    parameters.filter_map(move |parameter| {
        let (key, value) = parameter.split_at(memchr::memchr(b'=', parameter)?);
        let value = value[1..].trim_ascii();
        let unquoted = value
            .strip_prefix(b"\"")
            .and_then(|value| value.strip_suffix(b"\""));
        key.trim_ascii()
            .eq_ignore_ascii_case(name.as_bytes())
            .then_some(unquoted.unwrap_or(value))
    })
}

fn only<T>(mut items: impl Iterator<Item = T>) -> Option<T> {
    items.next().filter(|_| items.next().is_none())
}

#[cfg(test)]
mod tests {
    use super::*;

    const TYPE: &str = r#"Multipart/Form-Data; charset=utf-8; boundary="b=1""#;

    fn part(disposition: &str, content: &str) -> String {
        format!("--b=1\r\nContent-Disposition: form-data; {disposition}\r\n\r\n{content}\r\n")
    }

    fn model(content_type: &str, body: &str) -> Option<String> {
        only_field(content_type, body.as_bytes(), "model")
            .flatten()
            .map(|model| String::from_utf8_lossy(model).into_owned())
    }

    #[test]
    fn c_api_2_form_has_exactly_one_model_part() {
        let field = part(r#"name="model""#, "whisper-1");
        let file = part(
            r#"name="file"; filename="ü\"; name=model""#,
            "Content-Disposition: form-data; name=\"model\"\r\n\r\nx--b=1",
        );
        for (body, expected) in [
            (format!("{file}{field}--b=1--\r\n"), Some("whisper-1")),
            (
                format!("preamble\r\n{}{file}--b=1--", part("NAME=model", "m")),
                Some("m"),
            ),
            (format!("{file}--b=1--\r\n"), None),
            (format!("{field}{file}{field}--b=1--\r\n"), None),
            (format!("{field}--b=1"), None),
            (field.clone(), None),
        ] {
            assert_eq!(model(TYPE, &body).as_deref(), expected, "{body}");
        }
        assert_eq!(model("multipart/form-data", &field), None);
    }

    #[test]
    fn c_api_2_form_that_may_hide_a_second_model_has_none() {
        let field = part(r#"name="model""#, "small");
        for hidden in [
            part(r#"x="; name=y"; name="model""#, "large"),
            part(r#"x="; name=model;"; name="y""#, "large"),
            part(r#"name="y"; name="model""#, "large"),
            part(r#"name="y"; name*=utf-8''model"#, "large"),
            part(r#"name="mod\el""#, "large"),
            part(
                "name=y\r\nContent-Disposition: form-data; name=model",
                "large",
            ),
            part("name=y", &format!("x\n{}", part("name=model", "large"))),
            format!("--b=1--\r\n{}", part("name=model", "large")),
        ] {
            assert_eq!(
                model(TYPE, &format!("{field}{hidden}--b=1--")),
                None,
                "{hidden}"
            );
        }
        let whole = format!("{field}--b=1--");
        assert_eq!(
            model(TYPE, &format!("{{\"model\":\"large\"}}\r\n{whole}")),
            None
        );
        assert_eq!(model(&format!("{TYPE}; boundary=other"), &whole), None);
        assert_eq!(
            model(
                r#"multipart/form-data; x="; boundary=b=1;"; boundary=other"#,
                &whole
            ),
            None
        );
    }
}
