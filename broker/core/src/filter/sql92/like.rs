//! The pattern of LIKE: `%` stands for any text, `_` for one character.

/// Longer patterns are refused: the time that one takes grows with its length times that of the
/// text.
pub(super) const MAX_PATTERN: usize = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SqlLikeToken {
    Byte(u8),
    Any,
    AnyText,
}

#[derive(Debug)]
pub(super) struct SqlLikePattern(Vec<SqlLikeToken>);

impl SqlLikePattern {
    /// `None` if the escape character stands before another character than `%`, `_` and itself.
    pub(super) fn new(text: &str, escape: Option<char>) -> Option<Self> {
        let mut pieces = Vec::with_capacity(text.len());
        let mut characters = text.chars();
        while let Some(character) = characters.next() {
            let literal = if Some(character) == escape {
                characters
                    .next()
                    .filter(|next| matches!(next, '%' | '_') || Some(*next) == escape)?
            } else if character == '%' {
                pieces.push(SqlLikeToken::AnyText);
                continue;
            } else if character == '_' {
                pieces.push(SqlLikeToken::Any);
                continue;
            } else {
                character
            };
            let mut bytes = [0; 4];
            pieces.extend(
                literal
                    .encode_utf8(&mut bytes)
                    .bytes()
                    .map(SqlLikeToken::Byte),
            );
        }
        Some(Self(pieces))
    }

    pub(super) fn heap_bytes(&self) -> usize {
        size_of::<SqlLikeToken>() * self.0.capacity()
    }

    pub(super) fn matches(&self, text: &[u8]) -> bool {
        let pieces = &self.0;
        let mut at = 0;
        let mut piece = 0;
        // Where to go on when the text behind the last `%` does not fit: one byte later.
        let mut retry = None;
        loop {
            let fits = match pieces.get(piece) {
                None => at == text.len(),
                Some(SqlLikeToken::AnyText) => {
                    piece += 1;
                    retry = Some((at, piece));
                    continue;
                }
                Some(SqlLikeToken::Any) => at < text.len(),
                Some(SqlLikeToken::Byte(byte)) => text.get(at) == Some(byte),
            };
            if !fits {
                match retry {
                    Some((from, behind)) if from < text.len() => {
                        (at, piece) = (from + 1, behind);
                        retry = Some((at, behind));
                        continue;
                    }
                    _ => return false,
                }
            }
            let Some(found) = pieces.get(piece) else {
                return true;
            };
            at += match found {
                SqlLikeToken::Any => character_len(&text[at..]),
                _ => 1,
            };
            piece += 1;
        }
    }
}

/// Bytes of the first UTF-8 character; text that is none counts by bytes.
fn character_len(text: &[u8]) -> usize {
    let following = text.iter().skip(1).take(3);
    1 + following.take_while(|byte| **byte & 0xC0 == 0x80).count()
}
