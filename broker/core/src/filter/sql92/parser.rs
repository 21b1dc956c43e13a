//! Parses text into an [`SqlExpression`]. The grammar is upstream's (`SelectorParser.jj`), extended
//! with LIKE.

use std::cmp::Ordering;

use memchr::memmem::Finder;
use protocol::message::MessagePropertyFinder;

use super::like::{MAX_PATTERN, SqlLikePattern};
use super::number::SqlNumber;
use super::{
    ALLOCATION_BYTES, SqlComparisonOperator, SqlExpression, SqlLogicalOperands, SqlNode,
    SqlSubstringMatcher,
};

/// The maximum length of an expression in bytes. The limit matters because some consumers send
/// their expression with every pull.
const MAX_LENGTH: usize = 64 * 1024;
/// The maximum nesting depth of brackets, signs and chained comparisons. The limit is needed
/// because expressions are parsed and evaluated recursively.
const MAX_DEPTH: usize = 64;
/// The maximum number of distinct properties in an expression. The limit is needed because each
/// message is searched for all of these properties.
const MAX_NAMES: usize = 256;
/// The maximum number of steps that an expression may take for each byte of a message's properties.
/// An evaluation cannot be interrupted. With the longest properties, it then takes about as many
/// steps as the store allows for a whole read.
const MAX_STEPS_PER_BYTE: usize = 2_048;

/// Why a text is not a valid expression.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SqlSyntaxError {
    /// The text is longer than `MAX_LENGTH`.
    #[error("the expression has {0} bytes, more than {MAX_LENGTH}")]
    TooLong(usize),
    /// The expression is nested deeper than `MAX_DEPTH`.
    #[error("the expression is nested more than {MAX_DEPTH} levels deep")]
    TooDeep,
    /// The expression names more than `MAX_NAMES` properties.
    #[error("the expression names more than {MAX_NAMES} properties")]
    TooManyNames,
    /// An evaluation could take more than `MAX_STEPS_PER_BYTE` for each byte of the properties.
    #[error(
        "the expression could read each byte of a message's properties {0} times, more than {MAX_STEPS_PER_BYTE}: use IN, fewer conditions or shorter LIKE patterns"
    )]
    TooExpensive(usize),
    /// The grammar does not allow this token at this position.
    #[error("expected {expected} at character {at}, found {found}")]
    Unexpected {
        /// What the grammar allows at this position.
        expected: &'static str,
        /// The token that was found instead.
        found: String,
        /// The position in characters, starting at 1.
        at: usize,
    },
    /// A property name is followed by a word that is not an operator.
    #[error("{0} is not an operator of SQL92 filters")]
    UnknownOperator(String),
    /// A number does not fit into 64 bits.
    #[error("the number {0} is out of range")]
    OutOfRange(String),
    /// An operand of an ordering comparison is not a property or a number, as in `name < 'text'`.
    #[error(
        "only properties and numbers can be compared by <, <=, >, >= and BETWEEN; text and TRUE or FALSE only by = and <>"
    )]
    UnorderedOperand,
    /// A value is compared with NULL, as in `name = NULL`.
    #[error("NULL cannot be compared; write IS NULL or IS NOT NULL")]
    NullOperand,
    /// A boolean is compared with a number or text, as in `TRUE = 5`.
    #[error("TRUE and FALSE cannot be compared with a number or text")]
    BoolOperand,
    /// The lower bound of BETWEEN is greater than its upper bound.
    #[error("the first value of BETWEEN must not be larger than the second")]
    ReversedBounds,
    /// The left operand of IN is not a property, as in `5 IN ('a')`.
    #[error("before IN stands the name of a property")]
    NotAName,
    /// The operand of a minus sign is not a number or a property, as in `-'text'`.
    #[error("a minus sign belongs before a number or the name of a property")]
    MisplacedMinus,
    /// A number or text is used as a condition, as in `5 AND …`.
    #[error("a number or text alone is no condition")]
    NoCondition,
    /// A LIKE pattern is too long, or its escape character is invalid or misplaced.
    #[error(
        "the pattern of LIKE must not exceed {MAX_PATTERN} bytes, and its escape character stands before %, _ or itself"
    )]
    InvalidLikePattern,
}

#[derive(Clone, Debug, PartialEq)]
enum SqlToken<'t> {
    End,
    /// A property name or a keyword.
    Word(&'t str),
    Number(SqlNumber),
    Text(String),
    Symbol(&'static str),
}

/// Keywords that cannot name a property. CONTAINS, STARTSWITH, ENDSWITH and LIKE are not reserved,
/// because they are keywords only after an operand.
const RESERVED: &[&str] = &[
    "NOT", "AND", "OR", "BETWEEN", "IN", "TRUE", "FALSE", "NULL", "IS",
];
/// Operators and punctuation. Longer symbols come first, so that `<=` is not read as `<`.
const SYMBOLS: &[&str] = &["<>", "<=", ">=", "=", "<", ">", "(", ")", ",", "+", "-"];

/// A recursive-descent parser with one token of lookahead.
struct SqlParser<'t> {
    text: &'t str,
    /// The byte offset in `text` at which the unread input begins, just after `token`.
    position: usize,
    token_start: usize,
    token: SqlToken<'t>,
    property_names: Vec<Box<str>>,
    /// The nesting depth, which is limited to [`MAX_DEPTH`]. It is the current recursion depth,
    /// plus one for each chained comparison so far, as in `a = b = c`.
    depth: usize,
}

type SqlParseResult<T = SqlNode> = Result<T, SqlSyntaxError>;

/// Parses the text of a filter into an expression that can be evaluated for a message.
pub(super) fn parse(text: &str) -> SqlParseResult<SqlExpression> {
    if text.len() > MAX_LENGTH {
        return Err(SqlSyntaxError::TooLong(text.len()));
    }

    let mut parser = SqlParser {
        text,
        position: 0,
        token_start: 0,
        token: SqlToken::End,
        property_names: Vec::new(),
        depth: 0,
    };

    // Read the first token, and parse from OR, the operator with the lowest precedence.
    parser.advance()?;
    let root = into_condition(parser.parse_or()?)?;

    // Like upstream, ignore any text after a complete expression, unless that expression can never
    // be true. In that case, the next word was probably meant as an operator. For example, the
    // complete expression in `a EQUALS 1` is just `a`, so `EQUALS` is reported as an unknown
    // operator.
    let first_unparsed_word = if parser.token == SqlToken::End {
        None
    } else if root.is_never_true() {
        return Err(SqlSyntaxError::UnknownOperator(parser.token_text()));
    } else {
        Some(parser.token_text())
    };

    let names = &parser.property_names;
    let cost = root.cost(names.len());
    if cost.steps_per_byte > MAX_STEPS_PER_BYTE {
        return Err(SqlSyntaxError::TooExpensive(cost.steps_per_byte));
    }

    // Build a finder for each property that the filter mentions, and estimate the memory that the
    // finders use.
    let property_finders = names
        .iter()
        .map(|name| MessagePropertyFinder::new(name))
        .collect();
    let properties_bytes = names
        .iter()
        .map(|name| size_of::<MessagePropertyFinder>() + ALLOCATION_BYTES + name.len())
        .sum();
    Ok(SqlExpression {
        cost,
        root,
        property_finders,
        properties_bytes,
        first_unparsed_word,
    })
}

/// Converts a node that is used as a condition. A bare property is accepted as a boolean flag.
fn into_condition(node: SqlNode) -> SqlParseResult {
    match node {
        SqlNode::Property(name) => Ok(SqlNode::PropertyAsCondition(name)),
        SqlNode::Number(_) | SqlNode::Text(_) | SqlNode::Negated(_) => {
            Err(SqlSyntaxError::NoCondition)
        }
        node => Ok(node),
    }
}

/// Checks that a node can be an operand of `<`, `<=`, `>`, `>=` or BETWEEN.
fn ordering_operand(node: SqlNode) -> SqlParseResult<Box<SqlNode>> {
    match node {
        SqlNode::Property(_) | SqlNode::Negated(_) | SqlNode::Number(_) => Ok(Box::new(node)),
        _ => Err(SqlSyntaxError::UnorderedOperand),
    }
}

/// Builds the node for `left = right`, or for `left <> right` if `is_inequality` is set.
fn equality_node(mut left: SqlNode, right: SqlNode, is_inequality: bool) -> SqlParseResult {
    match (&left, &right) {
        (SqlNode::Null, _) | (_, SqlNode::Null) => return Err(SqlSyntaxError::NullOperand),
        (SqlNode::Bool(_), SqlNode::Number(_) | SqlNode::Text(_)) => {
            return Err(SqlSyntaxError::BoolOperand);
        }
        _ => {}
    }

    // NOT binds tighter than `=`, so upstream reads `NOT region = 'us'` as `(NOT region) = 'us'`,
    // which matches no message. Parse such a filter as its author intends, `NOT (region = 'us')`,
    // by moving the NOT from the property to the whole comparison.
    let should_move_not = match right {
        SqlNode::Text(_) => true,
        // In a comparison with a number, move the NOT only for `=`. With `<>`, as in `NOT a <> 7`,
        // upstream's interpretation does match some messages, so keep that interpretation.
        SqlNode::Number(_) => !is_inequality,
        _ => false,
    };

    // `<>` is built as a negated `=`. A moved NOT flips that negation.
    let mut is_negated = is_inequality;
    if let SqlNode::Not(operand) = &left
        && let SqlNode::PropertyAsCondition(property_index) = **operand
        && should_move_not
    {
        left = SqlNode::Property(property_index);
        is_negated = !is_negated;
    }

    let comparison = SqlNode::Compare(
        SqlComparisonOperator::Equal,
        Box::new(left),
        Box::new(right),
    );
    Ok(negate_if(is_negated, comparison))
}

/// Wraps `node` in a NOT if `is_negated` is set.
fn negate_if(is_negated: bool, node: SqlNode) -> SqlNode {
    if is_negated {
        SqlNode::Not(Box::new(node))
    } else {
        node
    }
}

/// Builds the node for `value BETWEEN low AND high`. For NOT BETWEEN, set `is_negated`. The flag's
/// only effect is to skip the check that `low` is at most `high`. The caller must still wrap the
/// node in a NOT.
fn between_node(value: SqlNode, low: SqlNode, high: SqlNode, is_negated: bool) -> SqlParseResult {
    if let (SqlNode::Number(low), SqlNode::Number(high)) = (&low, &high)
        && !is_negated
        && low.compare(*high) == Ordering::Greater
        // Skip the check if `high` is negative, because upstream checks the bounds only if they are
        // literals without a minus sign.
        && high.compare(SqlNumber::Whole(0)) != Ordering::Less
    {
        return Err(SqlSyntaxError::ReversedBounds);
    }

    Ok(SqlNode::Between(
        ordering_operand(value)?,
        ordering_operand(low)?,
        ordering_operand(high)?,
    ))
}

impl<'t> SqlParser<'t> {
    fn parse_or(&mut self) -> SqlParseResult {
        let first = self.parse_and()?;
        if !self.is_at("OR") {
            return Ok(first);
        }

        let mut conditions = vec![into_condition(first)?];
        while self.take("OR")? {
            conditions.push(into_condition(self.parse_and()?)?);
        }
        Ok(SqlNode::Or(SqlLogicalOperands::new(conditions)))
    }

    fn parse_and(&mut self) -> SqlParseResult {
        let first = self.parse_equality()?;
        if !self.is_at("AND") {
            return Ok(first);
        }

        let mut conditions = vec![into_condition(first)?];
        while self.take("AND")? {
            conditions.push(into_condition(self.parse_equality()?)?);
        }
        Ok(SqlNode::And(SqlLogicalOperands::new(conditions)))
    }

    /// Parses an operand, followed by any number of `= x`, `<> x` and `IS [NOT] NULL`.
    fn parse_equality(&mut self) -> SqlParseResult {
        let mut left = self.parse_comparison()?;
        let mut is_chained = false;

        loop {
            left = if self.take("=")? {
                equality_node(left, self.parse_comparison()?, false)?
            } else if self.take("<>")? {
                equality_node(left, self.parse_comparison()?, true)?
            } else if self.take("IS")? {
                let is_negated = self.take("NOT")?;
                self.expect("NULL", "NULL or NOT NULL")?;
                negate_if(is_negated, SqlNode::IsNull(Box::new(left)))
            } else {
                return Ok(left);
            };

            // In a chain such as `a = b = c`, each operator after the first nests the tree one
            // level deeper.
            if is_chained {
                self.descend()?;
            }
            is_chained = true;
        }
    }

    /// Parses an operand, followed by any number of comparisons. Each comparison becomes the left
    /// operand of the next one.
    ///
    /// The operators are `<`, `<=`, `>`, `>=`, CONTAINS, STARTSWITH, ENDSWITH, BETWEEN, IN and
    /// LIKE. The operators that are words may be preceded by NOT.
    fn parse_comparison(&mut self) -> SqlParseResult {
        let mut left = self.parse_unary()?;
        let mut is_chained = false;

        loop {
            left = if let Some(operator) = self.take_ordering_operator()? {
                SqlNode::Compare(
                    operator,
                    ordering_operand(left)?,
                    ordering_operand(self.parse_unary()?)?,
                )
            } else if self.is_at_word_operator() {
                self.parse_word_comparison(left)?
            } else {
                return Ok(left);
            };

            // If comparisons are chained, each one after the first nests the tree one level deeper.
            if is_chained {
                self.descend()?;
            }
            is_chained = true;
        }
    }

    /// Whether the current token begins a comparison operator that is a word.
    fn is_at_word_operator(&self) -> bool {
        [
            "NOT",
            "CONTAINS",
            "STARTSWITH",
            "ENDSWITH",
            "BETWEEN",
            "IN",
            "LIKE",
        ]
        .into_iter()
        .any(|word| self.is_at(word))
    }

    /// Parses the rest of a comparison of `left` whose operator is a word, such as `NOT IN (...)`.
    fn parse_word_comparison(&mut self, left: SqlNode) -> SqlParseResult {
        let is_negated = self.take("NOT")?;

        // If the property is missing, both `CONTAINS` and `NOT CONTAINS` are false, and likewise
        // for the other substring operators. A separate NOT node cannot express that, so this node
        // applies the negation itself.
        if let Some(matcher) = self.parse_substring_matcher()? {
            return Ok(SqlNode::Substring {
                operand: Box::new(left),
                matcher,
                is_negated,
            });
        }

        let comparison = if self.take("BETWEEN")? {
            let low = self.parse_unary()?;
            let keyword = "AND";
            let description_in_error = keyword;
            self.expect(keyword, description_in_error)?;
            let high = self.parse_unary()?;
            between_node(left, low, high, is_negated)?
        } else if self.take("IN")? {
            let SqlNode::Property(property_index) = left else {
                return Err(SqlSyntaxError::NotAName);
            };
            SqlNode::In(property_index, self.parse_text_list()?)
        } else if self.take("LIKE")? {
            SqlNode::Like(Box::new(left), self.parse_like_pattern()?)
        } else {
            let expected = "BETWEEN, IN, LIKE, CONTAINS, STARTSWITH or ENDSWITH after NOT";
            return Err(self.unexpected(expected));
        };
        Ok(negate_if(is_negated, comparison))
    }

    /// Consumes `<`, `<=`, `>` or `>=`, if it is the current token.
    fn take_ordering_operator(&mut self) -> SqlParseResult<Option<SqlComparisonOperator>> {
        let operator = match self.token {
            SqlToken::Symbol("<") => SqlComparisonOperator::Less,
            SqlToken::Symbol("<=") => SqlComparisonOperator::LessOrEqual,
            SqlToken::Symbol(">") => SqlComparisonOperator::Greater,
            SqlToken::Symbol(">=") => SqlComparisonOperator::GreaterOrEqual,
            _ => return Ok(None),
        };
        self.advance()?;
        Ok(Some(operator))
    }

    /// Parses CONTAINS, STARTSWITH or ENDSWITH and its text, if one of them is the current token.
    fn parse_substring_matcher(&mut self) -> SqlParseResult<Option<SqlSubstringMatcher>> {
        let new_matcher: fn(String) -> SqlSubstringMatcher = if self.take("CONTAINS")? {
            |text| SqlSubstringMatcher::Within(Box::new(Finder::new(&text).into_owned()))
        } else if self.take("STARTSWITH")? {
            |text| SqlSubstringMatcher::Start(text.into_bytes().into())
        } else if self.take("ENDSWITH")? {
            |text| SqlSubstringMatcher::End(text.into_bytes().into())
        } else {
            return Ok(None);
        };
        self.parse_text().map(|text| Some(new_matcher(text)))
    }

    /// Parses the pattern of LIKE and its optional ESCAPE clause.
    fn parse_like_pattern(&mut self) -> SqlParseResult<SqlLikePattern> {
        let pattern = self.parse_text()?;
        let escape = if self.take("ESCAPE")? {
            let text = self.parse_text()?;
            let mut characters = text.chars();
            let (Some(escape), None) = (characters.next(), characters.next()) else {
                return Err(SqlSyntaxError::InvalidLikePattern);
            };
            Some(escape)
        } else {
            None
        };

        if pattern.len() > MAX_PATTERN {
            return Err(SqlSyntaxError::InvalidLikePattern);
        }
        SqlLikePattern::new(&pattern, escape).ok_or(SqlSyntaxError::InvalidLikePattern)
    }

    /// Parses the list of texts after IN, and sorts it.
    fn parse_text_list(&mut self) -> SqlParseResult<Vec<Box<[u8]>>> {
        self.expect("(", "( after IN")?;
        let mut texts = vec![self.parse_text()?.into_bytes().into()];
        while self.take(",")? {
            texts.push(self.parse_text()?.into_bytes().into());
        }
        self.expect(")", ", or )")?;
        texts.sort_unstable();
        Ok(texts)
    }

    fn parse_text(&mut self) -> SqlParseResult<String> {
        match &mut self.token {
            SqlToken::Text(text) => {
                let text = std::mem::take(text);
                self.advance()?;
                Ok(text)
            }
            _ => Err(self.unexpected("text in single quotes")),
        }
    }

    fn parse_unary(&mut self) -> SqlParseResult {
        self.descend()?;
        let node = if self.take("+")? {
            self.parse_unary()?
        } else if self.take("-")? {
            match self.parse_unary()? {
                SqlNode::Number(number) => SqlNode::Number(number.negated()),
                SqlNode::Property(name) => SqlNode::Negated(name),
                _ => return Err(SqlSyntaxError::MisplacedMinus),
            }
        } else if self.take("NOT")? {
            SqlNode::Not(Box::new(into_condition(self.parse_unary()?)?))
        } else {
            self.parse_primary()?
        };

        self.depth -= 1;
        Ok(node)
    }

    fn parse_primary(&mut self) -> SqlParseResult {
        let node = match &mut self.token {
            SqlToken::Text(text) => SqlNode::Text(std::mem::take(text).into_bytes().into()),
            SqlToken::Number(number) => SqlNode::Number(*number),
            SqlToken::Symbol("(") => {
                self.advance()?;
                let inner = self.parse_or()?;
                self.expect(")", ")")?;
                return Ok(inner);
            }
            SqlToken::Word(word) if word.eq_ignore_ascii_case("TRUE") => SqlNode::Bool(true),
            SqlToken::Word(word) if word.eq_ignore_ascii_case("FALSE") => SqlNode::Bool(false),
            SqlToken::Word(word) if word.eq_ignore_ascii_case("NULL") => SqlNode::Null,
            SqlToken::Word(word) if !RESERVED.iter().any(|r| word.eq_ignore_ascii_case(r)) => {
                let word = *word;
                SqlNode::Property(self.intern_property(word)?)
            }
            _ => return Err(self.unexpected("a property, a value or (")),
        };

        self.advance()?;
        Ok(node)
    }

    /// Returns the index of a property in `property_names`, adding the property if it is new.
    fn intern_property(&mut self, name: &str) -> SqlParseResult<usize> {
        if let Some(index) = self
            .property_names
            .iter()
            .position(|other| **other == *name)
        {
            return Ok(index);
        }

        if self.property_names.len() == MAX_NAMES {
            return Err(SqlSyntaxError::TooManyNames);
        }
        self.property_names.push(name.into());
        Ok(self.property_names.len() - 1)
    }

    /// Enters one more level of nesting, or fails if that exceeds [`MAX_DEPTH`].
    fn descend(&mut self) -> SqlParseResult<()> {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return Err(SqlSyntaxError::TooDeep);
        }
        Ok(())
    }

    /// Whether the current token is this keyword (ignoring case) or this symbol.
    fn is_at(&self, word: &str) -> bool {
        match self.token {
            SqlToken::Word(token) => token.eq_ignore_ascii_case(word),
            SqlToken::Symbol(token) => token == word,
            _ => false,
        }
    }

    /// Consumes the current token if it is this keyword or symbol, and returns whether it was.
    fn take(&mut self, word: &str) -> SqlParseResult<bool> {
        let is_match = self.is_at(word);
        if is_match {
            self.advance()?;
        }
        Ok(is_match)
    }

    fn expect(&mut self, word: &str, expected: &'static str) -> SqlParseResult<()> {
        if self.take(word)? {
            Ok(())
        } else {
            Err(self.unexpected(expected))
        }
    }

    /// The source text of the current token, for error messages.
    fn token_text(&self) -> String {
        match self.token {
            SqlToken::End => "the end".to_owned(),
            _ => self.text[self.token_start..self.position].to_owned(),
        }
    }

    fn unexpected(&self, expected: &'static str) -> SqlSyntaxError {
        SqlSyntaxError::Unexpected {
            expected,
            found: self.token_text(),
            at: self.text[..self.token_start].chars().count() + 1,
        }
    }

    /// Reads the next token into `token`, and moves `position` past it.
    ///
    /// Tokens are read on demand. So, as in upstream, invalid text causes no error if the parser
    /// stops before it reaches that text.
    fn advance(&mut self) -> SqlParseResult<()> {
        self.skip_whitespace_and_comments();
        self.token_start = self.position;

        let rest = &self.text[self.position..];
        let Some(first) = rest.bytes().next() else {
            self.token = SqlToken::End;
            return Ok(());
        };

        // The first byte decides the kind of token. A dot starts a number only if a digit follows,
        // as in `.5`.
        let second = rest.as_bytes().get(1).copied().unwrap_or(0);
        let starts_number = first.is_ascii_digit() || (first == b'.' && second.is_ascii_digit());
        let (token, len) = if starts_number {
            lex_number(rest)?
        } else if first == b'\'' {
            lex_text(rest).ok_or_else(|| SqlSyntaxError::Unexpected {
                expected: "a closing quote",
                found: "the end".to_owned(),
                at: self.text.chars().count() + 1,
            })?
        } else if is_name_start(first) {
            let word_len = rest
                .bytes()
                .position(|byte| !is_name_start(byte) && !byte.is_ascii_digit());
            let word = &rest[..word_len.unwrap_or(rest.len())];
            (SqlToken::Word(word), word.len())
        } else if let Some(symbol) = SYMBOLS.iter().find(|symbol| rest.starts_with(**symbol)) {
            (SqlToken::Symbol(symbol), symbol.len())
        } else {
            return Err(SqlSyntaxError::Unexpected {
                expected: "a name, a value or an operator",
                found: rest.chars().take(1).collect(),
                at: self.text[..self.token_start].chars().count() + 1,
            });
        };

        self.token = token;
        self.position += len;
        Ok(())
    }

    /// Skips whitespace and comments. A `--` comment must end with a line break; otherwise it is
    /// read as two minus signs.
    fn skip_whitespace_and_comments(&mut self) {
        loop {
            let rest = &self.text[self.position..];
            let trimmed = rest.trim_start_matches([' ', '\t', '\n', '\r', '\x0c']);
            self.position += rest.len() - trimmed.len();
            let comment_len = if trimmed.starts_with("--") {
                trimmed.find(['\n', '\r']).map(|end| end + 1)
            } else if let Some(inner) = trimmed.strip_prefix("/*") {
                inner.find("*/").map(|end| end + "/**/".len())
            } else {
                None
            };

            match comment_len {
                Some(len) => self.position += len,
                None => return,
            }
        }
    }
}

/// Whether a name can begin with this byte. After the first byte, a name may also contain digits.
fn is_name_start(byte: u8) -> bool {
    byte.is_ascii_alphabetic() || matches!(byte, b'_' | b'$')
}

/// Reads the number at the start of `rest`, such as `5`, `5L`, `5.`, `.5` or `5.5E10`. Returns its
/// token and its length in bytes.
fn lex_number(rest: &str) -> SqlParseResult<(SqlToken<'_>, usize)> {
    let count_digits = |index: usize| {
        let tail = rest.as_bytes().get(index..).unwrap_or_default();
        tail.iter().take_while(|byte| byte.is_ascii_digit()).count()
    };
    let byte_at = |index: usize| rest.as_bytes().get(index).copied().unwrap_or(0);

    // Find the end of the integer part, the fraction and the exponent.
    let integer_len = count_digits(0);
    let mut len = integer_len;
    if byte_at(len) == b'.' {
        len += 1 + count_digits(len + 1);
    }
    if matches!(byte_at(len), b'e' | b'E') {
        let sign_len = usize::from(matches!(byte_at(len + 1), b'+' | b'-'));
        let exponent_len = count_digits(len + 1 + sign_len);
        if exponent_len > 0 {
            len += 1 + sign_len + exponent_len;
        }
    }

    let literal = &rest[..len];
    let out_of_range = || SqlSyntaxError::OutOfRange(literal.to_owned());

    // An integer has neither a fraction nor an exponent, and may have the suffix `L`.
    if len == integer_len {
        let number = literal.parse().map_err(|_| out_of_range())?;
        let suffix_len = usize::from(matches!(byte_at(len), b'l' | b'L'));
        return Ok((SqlToken::Number(SqlNumber::Whole(number)), len + suffix_len));
    }

    // A decimal is out of range if it overflows to infinity or underflows to zero.
    let number: f64 = literal.parse().map_err(|_| out_of_range())?;
    let mantissa = literal.split(['e', 'E']).next().unwrap_or_default();
    let is_written_as_zero = mantissa.bytes().all(|byte| matches!(byte, b'0' | b'.'));
    if number.is_infinite() || (number == 0.0 && !is_written_as_zero) {
        return Err(out_of_range());
    }
    Ok((SqlToken::Number(SqlNumber::Decimal(number)), len))
}

/// Reads the quoted text at the start of `rest`, in which `''` stands for one quote. Returns its
/// token and its length in bytes including the quotes, or `None` if the closing quote is missing.
fn lex_text(rest: &str) -> Option<(SqlToken<'_>, usize)> {
    let mut end = 1;
    loop {
        end += rest[end..].find('\'')? + 1;
        if !rest[end..].starts_with('\'') {
            return Some((SqlToken::Text(rest[1..end - 1].replace("''", "'")), end));
        }
        end += 1;
    }
}
