//! Splits a large TOML file into small documents, so that a file of the wrong kind is rejected before it is parsed whole. The
//! parser needs up to 200 bytes for each byte of its input.
//!
//! A piece ends after a statement, or after a comma in an array or inline table. Its brackets are closed there, and the next piece
//! repeats them after the current table header.

use std::ops::Range;
use toml_parser::Source;
use toml_parser::lexer::TokenKind;

/// The size at which a piece ends, in bytes.
pub(super) const PIECE: usize = 256 << 10;

/// The maximum size of the text between two places where a piece can end, in bytes. A comment or a run of spaces counts as one.
const ITEM_MAX: usize = 512 << 10;

/// The maximum depth of arrays and inline tables. A catalog file has at most 10.
const DEPTH_MAX: usize = 32;

/// A document with a part of a file.
pub(super) struct Piece {
    pub(super) text: String,
    /// The offset in `text` at which that part starts.
    start: usize,
    /// The part's offsets in the file.
    range: Range<usize>,
}

impl Piece {
    /// Converts an offset in the piece to one in the file.
    pub(super) fn offset_in_file(&self, offset: usize) -> usize {
        (self.range.start + offset.saturating_sub(self.start)).min(self.range.end)
    }
}

/// The context of a position in a file.
#[derive(Clone, Default)]
struct Context<'a> {
    header: &'a str,
    /// The text from the start of each enclosing item through its bracket, such as `keys = [`.
    open: Vec<&'a str>,
}

impl Context<'_> {
    /// The piece from this context to `end`.
    fn piece(&self, file: &str, range: Range<usize>, end: &Context<'_>) -> Piece {
        let mut text = format!("{}\n{}", self.header, self.open.concat());
        let start = text.len();
        text += &file[range.clone()];
        text.extend(
            end.open
                .iter()
                .rev()
                .map(|open| if open.ends_with('[') { ']' } else { '}' }),
        );
        Piece { text, start, range }
    }
}

/// Calls `check` for each piece, until it fails. `unsplittable` makes the error for an offset after which no piece can end.
pub(super) fn check_each<E>(
    file: &str,
    mut check: impl FnMut(Piece) -> Result<(), E>,
    unsplittable: impl FnOnce(usize) -> E,
) -> Result<(), E> {
    let mut context = Context::default();
    let mut at_start = Context::default();
    // The offsets of the current piece, of the current item, and of the current statement.
    let mut start = file.len() - file.strip_prefix('\u{feff}').unwrap_or(file).len();
    let mut item = None;
    let mut statement = None;
    let mut item_size = 0;
    for token in Source::new(file).lex() {
        let kind = token.kind();
        let span = token.span();
        let is_blank = matches!(
            kind,
            TokenKind::Whitespace | TokenKind::Comment | TokenKind::Newline
        );
        item_size += if is_blank { 1 } else { span.len() };
        if item_size > ITEM_MAX || context.open.len() > DEPTH_MAX {
            return Err(unsplittable(statement.unwrap_or(span.start())));
        }
        if !is_blank {
            statement.get_or_insert(span.start());
            item.get_or_insert(span.start());
        }
        match kind {
            TokenKind::LeftSquareBracket | TokenKind::LeftCurlyBracket => {
                context
                    .open
                    .push(&file[item.take().unwrap_or(span.start())..span.end()]);
                continue;
            }
            TokenKind::RightSquareBracket | TokenKind::RightCurlyBracket => {
                context.open.pop();
                let text = &file[statement.unwrap_or(span.start())..span.end()];
                if context.open.is_empty() && text.starts_with('[') {
                    context.header = text;
                }
                continue;
            }
            TokenKind::Newline if context.open.is_empty() => statement = None,
            TokenKind::Comma if !context.open.is_empty() => {}
            _ => continue,
        }
        item = None;
        item_size = 0;
        if span.end() - start >= PIECE {
            // An inline table may not end with a comma.
            let end = if kind == TokenKind::Comma {
                span.start()
            } else {
                span.end()
            };
            check(at_start.piece(file, start..end, &context))?;
            start = span.end();
            at_start = context.clone();
        }
    }
    check(at_start.piece(file, start..file.len(), &Context::default()))
}
