use std::collections::BTreeMap;

use proptest::prelude::*;
use protocol::message::push_property;

use super::*;

fn properties<'a>(pairs: impl IntoIterator<Item = (&'a str, &'a str)>) -> Vec<u8> {
    let mut text = Vec::new();
    for (name, value) in pairs {
        push_property(&mut text, name, value.as_bytes());
    }
    text
}

/// Evaluates `expression` against `message`, a list of `name=value` pairs. Returns "delivered",
/// "not delivered", or "refused" if the expression does not parse.
fn result(expression: &str, message: &str) -> &'static str {
    let pairs = message.split(' ').filter_map(|pair| pair.split_once('='));
    match SqlExpression::parse(expression) {
        Err(_) => "refused",
        Ok(expression) if expression.matches(&properties(pairs)) => "delivered",
        Ok(_) => "not delivered",
    }
}

/// Compares with results recorded from the filter of Apache RocketMQ 5.3.3. Each line has the
/// result, the expression, and the properties of the message.
#[test]
fn filter_results_match_upstream() {
    for line in include_str!("upstream.tsv").lines() {
        let mut fields = line.split('\t');
        let expected = match fields.next() {
            Some("true") => "delivered",
            Some("refused") => "refused",
            _ => "not delivered",
        };
        let expression = fields.next().unwrap();
        let message = fields.collect::<Vec<_>>().join(" ");
        assert_eq!(result(expression, &message), expected, "{line}");
    }
}

/// Covers the differences that docs/migration.md lists. In each of these cases, upstream either
/// does not deliver the message or rejects the expression.
#[test]
fn matching_messages_are_delivered_even_where_upstream_drops_them() {
    for (expression, message) in [
        ("ts > 1000", "ts=1766000000000"),
        ("ts > 1000", "ts=99999999999999999999"),
        ("id = 9223372036854775807", "id=9223372036854775807"),
        ("price > 5", "price=5.5"),
        ("price BETWEEN 5 AND 6", "price=5.5"),
        ("price <> 5", "price=5.5"),
        ("5 < price", "price=5.5"),
        ("score >= 0.0", "score=0"),
        ("NOT region = 'us'", "region=eu"),
        ("NOT price = 5", "price=6"),
        ("TRUE = vip", "vip=true"),
        ("age > 18 OR region = 'eu'", "age=old region=eu"),
        ("name LIKE 'ab%'", "name=abc"),
        ("name NOT LIKE '_b'", "name=abc"),
        ("rate LIKE '5!%' ESCAPE '!'", "rate=5%"),
        ("price > -discount", "price=1 discount=3"),
    ] {
        assert_eq!(result(expression, message), "delivered", "{expression}");
    }

    for (expression, message) in [
        ("id > 9223372036854775807", "id=9223372036854775807"),
        ("id > 9007199254740992.0", "id=9007199254740992"),
        ("NOT region = 'us'", "region=us"),
        ("NOT region = 'us'", "zone=a"),
        ("age > 18", "age=old"),
        ("NOT (age > 18)", "age=old"),
        ("name LIKE 'ab%'", "name=cab"),
        ("name NOT LIKE 'ab%'", "zone=a"),
        ("rate LIKE '5!%' ESCAPE '!'", "rate=55"),
    ] {
        assert_eq!(result(expression, message), "not delivered", "{expression}");
    }
}

#[test]
fn trailing_tokens_are_ignored_and_reported() {
    let expression = SqlExpression::parse("price > 5 + 100").unwrap();
    assert_eq!(expression.first_ignored_word(), Some("+"));
    assert!(expression.matches(&properties([("price", "6")])));
    assert_eq!(
        SqlExpression::parse("price > 5")
            .unwrap()
            .first_ignored_word(),
        None
    );
    // An unknown operator is rejected, because the expression could never match a message.
    let error = SqlExpression::parse("name REGEXP 'ab.*'").unwrap_err();
    assert_eq!(error, SqlSyntaxError::UnknownOperator("REGEXP".into()));
}

#[test]
fn length_depth_and_names_are_bounded() {
    let nested = |levels| format!("{}a = 1{}", "(".repeat(levels), ")".repeat(levels));
    assert!(SqlExpression::parse(&nested(60)).is_ok());
    for text in [
        nested(20_000),
        format!("{}a", "NOT ".repeat(10_000)),
        format!("a = {}5", "- ".repeat(10_000)),
        format!("a{}", " = b".repeat(10_000)),
        format!("a{}", " IS NULL".repeat(8_000)),
        format!("a{}", " CONTAINS 'x'".repeat(4_000)),
    ] {
        assert_eq!(
            SqlExpression::parse(&text).unwrap_err(),
            SqlSyntaxError::TooDeep
        );
    }

    let many = |count: usize| {
        let terms: Vec<_> = (0..count).map(|at| format!("n{at} = '{at}'")).collect();
        terms.join(" OR ")
    };
    let expression = SqlExpression::parse(&many(256)).unwrap();
    assert!(expression.matches(&properties([("n255", "255")])));
    assert_eq!(
        SqlExpression::parse(&many(257)).unwrap_err(),
        SqlSyntaxError::TooManyNames
    );

    let long = format!("a = '{}'", "x".repeat(1 << 17));
    assert!(matches!(
        SqlExpression::parse(&long),
        Err(SqlSyntaxError::TooLong(_))
    ));
}

#[test]
fn the_cost_counts_every_pass_over_the_properties() {
    let cost = |text: &str| SqlExpression::parse(text).unwrap().cost();
    let cached_names =
        "a = 'x' OR b = 'x' OR c = 'x' OR d = 'x' OR e = 'x' OR f = 'x' OR g = 'x' OR h = 'x'";
    let base = cost(cached_names);

    for (term, steps_per_byte) in [
        ("a = 'y'", 0),
        ("a IN ('y', 'z')", 0),
        ("a STARTSWITH 'y'", 0),
        ("a > 1", 1),
        ("-a > 1", 1),
        ("a = b", 2),
        ("a BETWEEN 1 AND 2", 2),
        ("NOT (a CONTAINS 'y')", 1),
        ("a LIKE 'prefix%'", 1),
        ("a LIKE '%ab%cd_f%'", 5),
        ("uncached IS NULL", 2),
    ] {
        let total = cost(&format!("{cached_names} OR {term} OR {term}"));
        let expected = base.steps_per_byte + 2 * steps_per_byte;
        assert_eq!(total.steps_per_byte, expected, "{term}");
        assert!(total.fixed_steps > base.fixed_steps, "{term}");
    }
}

#[test]
fn an_expression_that_reads_the_properties_too_often_is_refused() {
    let parse = |term: &str, count| SqlExpression::parse(&vec![term; count].join(" OR "));

    // The lookup of the property accounts for two passes.
    assert!(parse("a > 1", 2_046).is_ok());
    assert_eq!(
        parse("a > 1", 2_047).unwrap_err(),
        SqlSyntaxError::TooExpensive(2_049)
    );

    // A comparison with a text reads no more than that text.
    assert!(parse("a = 'x'", 5_000).is_ok());
}

#[test]
fn an_error_says_what_is_wrong_and_where() {
    for (text, message) in [
        (
            "region = ",
            "expected a property, a value or ( at character 10, found the end",
        ),
        (
            "a = 1 AND price >> 5",
            "expected a property, a value or ( at character 18, found >",
        ),
        (
            "a = 'é",
            "expected a closing quote at character 7, found the end",
        ),
        (
            "a = 1 && b = 2",
            "expected a name, a value or an operator at character 7, found &",
        ),
        (
            "region = NULL",
            "NULL cannot be compared; write IS NULL or IS NOT NULL",
        ),
    ] {
        assert_eq!(SqlExpression::parse(text).unwrap_err().to_string(), message);
    }
}

/// A filter condition as a tree, for the reference implementation. Numbers are stored in tenths, so
/// that the reference implementation compares only integers.
#[derive(Clone, Debug)]
enum ReferenceCondition {
    Number(&'static str, &'static str, i64),
    Text(&'static str, bool, &'static str),
    Between(&'static str, i64, i64, bool),
    In(&'static str, Vec<&'static str>, bool),
    IsNull(&'static str, bool),
    Contains(&'static str, &'static str, bool),
    Not(Box<ReferenceCondition>),
    And(Box<ReferenceCondition>, Box<ReferenceCondition>),
    Or(Box<ReferenceCondition>, Box<ReferenceCondition>),
}

fn tenths(value: i64) -> String {
    let sign = if value < 0 { "-" } else { "" };
    let value = value.abs();
    match value % 10 {
        0 => format!("{sign}{}", value / 10),
        tenth => format!("{sign}{}.{tenth}", value / 10),
    }
}

fn not(not: bool) -> &'static str {
    if not { "NOT " } else { "" }
}

impl ReferenceCondition {
    fn write(&self) -> String {
        match self {
            Self::Number(name, operator, value) => format!("{name} {operator} {}", tenths(*value)),
            Self::Text(name, true, value) => format!("{name} <> '{value}'"),
            Self::Text(name, false, value) => format!("{name}='{value}'"),
            Self::Between(name, low, high, n) => {
                let low = tenths(*low);
                let high = tenths(*high);
                format!("{name} {}between {low} and {high}", not(*n))
            }
            Self::In(name, values, n) => {
                format!("{name} {}IN ('{}')", not(*n), values.join("', '"))
            }
            Self::IsNull(name, n) => format!("{name} IS {}NULL", not(*n)),
            Self::Contains(name, part, n) => format!("{name} {}CONTAINS '{part}'", not(*n)),
            Self::Not(term) => format!("NOT ({})", term.write()),
            Self::And(one, other) => format!("({}) AND {}", one.write(), other.bracketed()),
            Self::Or(one, other) => format!("{} OR {}", one.write(), other.write()),
        }
    }

    /// Formats the condition as an operand of AND, where an OR needs parentheses.
    fn bracketed(&self) -> String {
        match self {
            Self::Or(..) => format!("({})", self.write()),
            _ => self.write(),
        }
    }

    /// Evaluates the condition in three-valued logic: 0 is false, 1 unknown and 2 true. AND is the
    /// minimum of its operands, OR the maximum, and NOT is 2 minus its operand.
    fn truth(&self, message: &BTreeMap<&str, String>) -> u8 {
        let from = |holds: Option<bool>| holds.map_or(1, |holds| if holds { 2 } else { 0 });
        let number = |name: &str| -> Option<i64> {
            let text = message.get(name)?;
            let (whole, tenth) = text.split_once('.').unwrap_or((text, "0"));
            format!("{whole}{tenth}").parse().ok()
        };

        match self {
            Self::Number(name, operator, value) => {
                from(number(name).map(|found| match *operator {
                    "=" => found == *value,
                    "<>" => found != *value,
                    "<" => found < *value,
                    "<=" => found <= *value,
                    ">" => found > *value,
                    _ => found >= *value,
                }))
            }
            Self::Text(name, differs, value) => {
                from(message.get(name).map(|found| (found == value) != *differs))
            }
            Self::Between(name, low, high, not) => {
                from(number(name).map(|found| (*low <= found && found <= *high) != *not))
            }
            Self::In(name, values, not) => from(
                message
                    .get(name)
                    .map(|found| values.contains(&found.as_str()) != *not),
            ),
            Self::IsNull(name, not) => from(Some(message.contains_key(name) == *not)),
            Self::Contains(name, part, not) => from(Some(
                message
                    .get(name)
                    .is_some_and(|found| found.contains(part) != *not),
            )),
            Self::Not(term) => 2 - term.truth(message),
            Self::And(one, other) => one.truth(message).min(other.truth(message)),
            Self::Or(one, other) => one.truth(message).max(other.truth(message)),
        }
    }
}

fn name() -> impl Strategy<Value = &'static str> {
    prop::sample::select(vec!["a", "b", "region", "price_1"])
}

fn word() -> impl Strategy<Value = &'static str> {
    prop::sample::select(vec!["us", "eu", "5", "5.5", "-3", "u"])
}

fn term() -> impl Strategy<Value = ReferenceCondition> {
    let operator = prop::sample::select(vec!["=", "<>", "<", "<=", ">", ">="]);
    let value = || prop_oneof![-60..60_i64, any::<i32>().prop_map(i64::from)];
    let leaf = prop_oneof![
        (name(), operator, value())
            .prop_map(|(name, op, value)| ReferenceCondition::Number(name, op, value)),
        (name(), any::<bool>(), word())
            .prop_map(|(name, not, text)| ReferenceCondition::Text(name, not, text)),
        (name(), 0..60_i64, 0..60_i64, any::<bool>()).prop_map(|(name, low, more, not)| {
            ReferenceCondition::Between(name, low, low + more, not)
        }),
        (name(), prop::collection::vec(word(), 1..7), any::<bool>())
            .prop_map(|(name, words, not)| ReferenceCondition::In(name, words, not)),
        (name(), any::<bool>()).prop_map(|(name, not)| ReferenceCondition::IsNull(name, not)),
        (name(), word(), any::<bool>())
            .prop_map(|(name, part, not)| ReferenceCondition::Contains(name, part, not)),
    ];

    leaf.prop_recursive(4, 24, 2, |inner| {
        let two = (inner.clone(), inner.clone());
        prop_oneof![
            inner.prop_map(|term| ReferenceCondition::Not(Box::new(term))),
            two.clone()
                .prop_map(|(one, other)| ReferenceCondition::And(Box::new(one), Box::new(other))),
            two.prop_map(|(one, other)| ReferenceCondition::Or(Box::new(one), Box::new(other))),
        ]
    })
}

fn message() -> impl Strategy<Value = BTreeMap<&'static str, String>> {
    let value = prop_oneof![
        word().prop_map(str::to_owned),
        (-60..60_i64).prop_map(tenths),
        any::<i32>().prop_map(|value| tenths(value.into())),
    ];
    prop::collection::btree_map(name(), value, 0..4)
}

proptest! {
    #[test]
    fn random_expressions_match_the_reference_evaluation(term in term(), message in message()) {
        let text = term.write();
        let expression = SqlExpression::parse(&text);
        prop_assert!(expression.is_ok(), "{text}: {expression:?}");
        let stored = properties(message.iter().map(|(name, value)| (*name, value.as_str())));
        prop_assert_eq!(expression.unwrap().matches(&stored), term.truth(&message) == 2, "{}", text);
    }

    #[test]
    fn parsing_arbitrary_text_never_panics(
        words in prop::collection::vec(prop_oneof![
            prop::sample::select(vec![
                "a", "NOT", "AND", "=", "<>", ">=", "(", ")", "IN", "'x'", "''", "5", "5.", "-", "--", "/*", "*/", "\n", "LIKE", "'%_'",
                "ESCAPE", "BETWEEN", "IS", "NULL", "TRUE", ",", "STARTSWITH",
            ]).prop_map(str::to_owned),
            ".{0,3}",
        ], 0..12),
        message in prop::collection::vec(any::<u8>(), 0..64),
    ) {
        if let Ok(expression) = SqlExpression::parse(&words.join(" ")) {
            expression.matches(&message);
        }
    }
}
