use serde_json::json;

use super::*;

/// Pairs of a YAML value and the JSON that `kubectl` 1.36 sends for that value. The second element
/// is `!` if `kubectl` rejects the file.
#[rustfmt::skip]
const SENT: &[(&str, &str)] = &[
    ("04", "4"),
    ("4", "4"),
    ("08", "8"),
    ("09", "9"),
    ("00", "0"),
    ("010", "8"),
    ("0o17", "15"),
    ("0o8", r#""0o8""#),
    ("017", "15"),
    ("0x1F", "31"),
    ("0X1F", "31"),
    ("0b101", "5"),
    ("0B1", "1"),
    ("1_000", "1000"),
    ("1__0", "10"),
    ("_1", r#""_1""#),
    ("1_", "1"),
    ("1e3", "1000"),
    ("1E3", "1000"),
    ("1e-3", "0.001"),
    ("1.5e3", "1500"),
    ("4.0", "4"),
    ("4.", "4"),
    (".5", "0.5"),
    ("-.5", "-0.5"),
    ("+.5", "0.5"),
    ("+4", "4"),
    ("-4", "-4"),
    ("-04", "-4"),
    ("+04", "4"),
    ("-0x10", "-16"),
    ("- 4", "!"),
    ("0.10", "0.1"),
    ("1e21", "1e+21"),
    ("1e20", "100000000000000000000"),
    ("123456789012345678", "123456789012345678"),
    ("9223372036854775807", "9223372036854775807"),
    ("9223372036854775808", "9223372036854776000"),
    ("-9223372036854775808", "-9223372036854775808"),
    ("-9223372036854775809", "-9223372036854776000"),
    ("18446744073709551615", "18446744073709552000"),
    ("18446744073709551616", "18446744073709552000"),
    ("100000000000000000000000", "1e+23"),
    ("0.1e1", "1"),
    ("1_000.5", "1000.5"),
    ("1,000", r#""1,000""#),
    (".inf", "!"),
    ("-.inf", "!"),
    (".nan", "!"),
    (".NaN", "!"),
    ("yes", "true"),
    ("no", "false"),
    ("on", "true"),
    ("off", "false"),
    ("Yes", "true"),
    ("NO", "false"),
    ("On", "true"),
    ("OFF", "false"),
    ("y", "true"),
    ("n", "false"),
    ("Y", "true"),
    ("N", "false"),
    ("true", "true"),
    ("True", "true"),
    ("TRUE", "true"),
    ("tRUE", r#""tRUE""#),
    ("false", "false"),
    ("~", "null"),
    ("null", "null"),
    ("Null", "null"),
    ("NULL", "null"),
    ("nUll", r#""nUll""#),
    (r#""04""#, r#""04""#),
    ("'04'", r#""04""#),
    (r#""yes""#, r#""yes""#),
    ("!!str 04", r#""04""#),
    (r#"!!int "04""#, "4"),
    ("!!float 4", "4"),
    (r#"!!bool "yes""#, "true"),
    ("2001-01-01", r#""2001-01-01""#),
    ("2001-01-01T00:00:00Z", r#""2001-01-01T00:00:00Z""#),
    ("12:30", r#""12:30""#),
    ("1:30:45", r#""1:30:45""#),
    ("190:20:30", r#""190:20:30""#),
    ("0.5", "0.5"),
    ("500m", r#""500m""#),
    ("1Gi", r#""1Gi""#),
    ("5Gi", r#""5Gi""#),
    ("100%", r#""100%""#),
    ("1e", r#""1e""#),
    ("e3", r#""e3""#),
    ("0x", r#""0x""#),
    ("0b2", r#""0b2""#),
    ("0b", r#""0b""#),
    ("0o", r#""0o""#),
    ("0x1.8p1", r#""0x1.8p1""#),
    ("1p3", r#""1p3""#),
    ("NaN", r#""NaN""#),
    ("Inf", r#""Inf""#),
    ("infinity", r#""infinity""#),
    ("-", "!"),
    ("+", r#""+""#),
    (".", r#"".""#),
    ("..", r#""..""#),
    (r#"!!null """#, "null"),
    ("1.0e+3", "1000"),
    ("1e+3", "1000"),
    ("0.000001", "0.000001"),
    ("0.0000001", "1e-7"),
    ("123456.789", "123456.789"),
    ("3.14159265358979", "3.14159265358979"),
    ("1.7976931348623157e308", "1.7976931348623157e+308"),
    ("1e309", r#""1e309""#),
    ("0777", "511"),
    ("0_7", "7"),
    ("0_8", "8"),
    ("0x_1", "1"),
    ("1_2_3", "123"),
    ("=", r#""=""#),
    ("<<", r#""<<""#),
    ("0.1", "0.1"),
    ("1e2.5", r#""1e2.5""#),
    ("4 # comment", "4"),
    ("{a: yes}", r#"{"a":true}"#),
    ("{yes: 1}", r#"{"true":1}"#),
    ("{1: a}", r#"{"1":"a"}"#),
    ("{1.5: a}", r#"{"1.5":"a"}"#),
    ("{~: a}", "!"),
    ("{04: a}", r#"{"4":"a"}"#),
    ("0xFFFFFFFFFFFFFFFF", "18446744073709552000"),
    ("0xFFFFFFFFFFFFFFFFF", r#""0xFFFFFFFFFFFFFFFFF""#),
    ("-0b11", "-3"),
    ("-0o7", "-7"),
    ("+0x1", "1"),
    ("0e0", "0"),
    ("-0", "0"),
    ("-0.0", "0"),
    ("00.5", "0.5"),
    ("01.5", "1.5"),
    ("08.5", "8.5"),
    ("0123e1", "1230"),
    ("685_230.15", "685230.15"),
    ("6.8523015e+5", "685230.15"),
];

#[test]
fn values_are_parsed_like_kubectl() {
    let mut wrong = Vec::new();
    for (written, sent) in SENT {
        let read = documents(&format!("v: {written}\n")).map(|mut d| d.remove(0)["v"].take());
        let expected: Option<Value> = serde_json::from_str(sent).ok();
        let same = match (&read, &expected) {
            // A number that needs more than 64 bits is read as a floating-point number, regardless
            // of its notation. Compare such numbers by their value.
            (Ok(read), Some(expected)) => {
                read == expected || read.is_f64() && read.as_f64() == expected.as_f64()
            }
            // `expected` is `None` both if `sent` is `null` and if `kubectl` rejects the file. To
            // tell these cases apart, check the text of `sent`.
            (Ok(read), None) => read.is_null() && *sent == "null",
            (Err(_), _) => *sent == "!",
        };
        if !same {
            wrong.push(format!("{written}: {read:?}, kubectl sends {sent}"));
        }
    }

    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn documents_are_parsed_like_kubectl() {
    for (text, sent) in [
        ("a: 1\na: 2\n", json!([{"a": 2}])),
        (
            "b: &b {x: 1, z: 2}\nc: {<<: *b, z: 3}\nd: {z: 3, <<: *b}\n",
            json!([{"b": {"x": 1, "z": 2}, "c": {"x": 1, "z": 3}, "d": {"x": 1, "z": 2}}]),
        ),
        (
            "b: &b {x: 1}\nf: &f {x: 9, z: 4}\nc:\n  <<: [*b, *f]\n  q: 1\n",
            json!([{"b": {"x": 1}, "f": {"x": 9, "z": 4}, "c": {"x": 1, "z": 4, "q": 1}}]),
        ),
        (
            "c: {<<: {x: 1}, \"<<\": 3}",
            json!([{"c": {"x": 1, "<<": 3}}]),
        ),
        ("\u{feff}a: 1\n", json!([{"a": 1}])),
        ("a:\t1\nb: 2\t# c\n", json!([{"a": 1, "b": 2}])),
        (
            "---\n# only a comment\n---\na: 1\n---\n---\nb: 2\n...\n",
            json!([{"a": 1}, {"b": 2}]),
        ),
        (
            "{\"a\": 4.0, \"b\": 1e3, \"c\": \"04\"}",
            json!([{"a": 4, "b": 1000, "c": "04"}]),
        ),
        ("d: |\n  x\n  ---\n  y\n", json!([{"d": "x\n---\ny\n"}])),
        (
            "on: 1\n04: 2\n1e3: 3\n\"no\": 4\n",
            json!([{"true": 1, "4": 2, "1000": 3, "no": 4}]),
        ),
        (
            "? a\n: b\ne:\ni: plain\n  text\n",
            json!([{"a": "b", "e": null, "i": "plain text"}]),
        ),
        ("a: !foo 04\nc: ! 04\n", json!([{"a": "04", "c": "04"}])),
    ] {
        let read = documents(text).map(Value::Array);
        assert_eq!(read, Ok(sent), "{text}");
    }

    for refused in [
        "a:\n\tb: 1\n",
        "null: 4\n",
        "a: {[1]: b}\n",
        "a: &x {b: *x}\n",
        "c: {<<: null}\n",
        "d: !!int 4.5\n",
        "a: &a 5\n---\nb: *a\n",
    ] {
        assert!(documents(refused).is_err(), "{refused}");
    }
}

#[test]
fn alias_bombs_and_deep_nesting_are_rejected() {
    let mut text = "a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n".to_owned();
    for n in 1..12 {
        let again = vec![format!("*a{}", n - 1); 10].join(", ");
        text.push_str(&format!("a{n}: &a{n} [{again}]\n"));
    }
    let error = documents(&text).unwrap_err();
    assert!(error.to_string().contains("too large"));
    assert!(documents(&"[".repeat(5_000)).is_err());
}
