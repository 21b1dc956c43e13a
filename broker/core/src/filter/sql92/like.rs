//! Patterns of the `LIKE` operator: `%` matches any text, and `_` one character.

/// The maximum length of a pattern. Longer patterns are rejected, because the time to match is
/// proportional to the product of the pattern's length and the text's length.
pub(super) const MAX_PATTERN: usize = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SqlLikeToken {
    /// One byte of a literal character.
    Byte(u8),
    /// `_`: exactly one character.
    AnyCharacter,
    /// `%`: any text, including none.
    AnyText,
}

#[derive(Debug)]
pub(super) struct SqlLikePattern(Vec<SqlLikeToken>);

impl SqlLikePattern {
    /// Compiles a pattern. Returns `None` if the escape character is not followed by `%`, `_` or
    /// itself.
    pub(super) fn new(text: &str, escape: Option<char>) -> Option<Self> {
        let mut tokens = Vec::with_capacity(text.len());
        let mut characters = text.chars();
        while let Some(character) = characters.next() {
            let literal = if Some(character) == escape {
                characters
                    .next()
                    .filter(|next| matches!(next, '%' | '_') || Some(*next) == escape)?
            } else if character == '%' {
                tokens.push(SqlLikeToken::AnyText);
                continue;
            } else if character == '_' {
                tokens.push(SqlLikeToken::AnyCharacter);
                continue;
            } else {
                character
            };

            // Matching works on bytes, so a literal character becomes one token per UTF-8 byte.
            let mut bytes = [0; 4];
            tokens.extend(
                literal
                    .encode_utf8(&mut bytes)
                    .bytes()
                    .map(SqlLikeToken::Byte),
            );
        }
        Some(Self(tokens))
    }

    pub(super) fn heap_bytes(&self) -> usize {
        size_of::<SqlLikeToken>() * self.0.capacity()
    }

    pub(super) fn token_count(&self) -> usize {
        self.0.len()
    }

    /// The maximum number of tokens that [`Self::matches`] tries for one byte of the text. At each
    /// position of the text, it may try all tokens between one `%` and the next.
    pub(super) fn max_steps_per_byte(&self) -> usize {
        let parts = self.0.split(|token| *token == SqlLikeToken::AnyText);
        1 + parts.skip(1).map(<[_]>::len).max().unwrap_or(0)
    }

    /// Whether the pattern matches the whole of `text`.
    ///
    /// A `%` (`AnyText`) first matches the empty text. After each mismatch, the most recent `%` is
    /// extended by one byte, and matching resumes with the token after that `%`.
    pub(super) fn matches(&self, text: &[u8]) -> bool {
        let tokens = &self.0;
        let mut position = 0;
        let mut token_index = 0;
        // For the most recent `%`: the text position at which its match ends, and the index of the
        // next token.
        let mut backtrack: Option<(usize, usize)> = None;

        loop {
            // The number of bytes that the next token matches, or `None` after a mismatch.
            let matched_len = match tokens.get(token_index) {
                None if position == text.len() => return true,
                None => None,
                Some(SqlLikeToken::AnyText) => {
                    backtrack = Some((position, token_index + 1));
                    Some(0)
                }
                Some(SqlLikeToken::AnyCharacter) => {
                    (position < text.len()).then(|| character_len(&text[position..]))
                }
                Some(SqlLikeToken::Byte(byte)) => (text.get(position) == Some(byte)).then_some(1),
            };

            if let Some(len) = matched_len {
                position += len;
                token_index += 1;
            } else if let Some((wildcard_end, token_after_wildcard)) = &mut backtrack
                && *wildcard_end < text.len()
            {
                // Let the `%` match one more byte, and try again.
                *wildcard_end += 1;
                position = *wildcard_end;
                token_index = *token_after_wildcard;
            } else {
                return false;
            }
        }
    }
}

/// The length in bytes of the first UTF-8 character. For invalid UTF-8, this is the first byte plus
/// up to three continuation bytes.
fn character_len(text: &[u8]) -> usize {
    let following = text.iter().skip(1).take(3);
    1 + following.take_while(|byte| **byte & 0xC0 == 0x80).count()
}
