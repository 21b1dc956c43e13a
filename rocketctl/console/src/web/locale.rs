//! Languages, numbers and times, as filters of the templates.
//!
//! Templates and page models have English text. `|t` looks it up in `chinese.txt`, which has an
//! English line and its translation in turn.

use std::collections::HashMap;
use std::sync::LazyLock;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use minijinja::value::ValueKind;
use minijinja::{Environment, Value};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConsoleLanguage {
    English,
    Chinese,
}

static CHINESE: LazyLock<HashMap<&'static str, &'static str>> = LazyLock::new(|| {
    let mut lines = include_str!("../../assets/chinese.txt")
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'));
    let mut table = HashMap::new();
    while let (Some(english), Some(chinese)) = (lines.next(), lines.next()) {
        table.insert(english, chinese);
    }
    table
});

impl ConsoleLanguage {
    /// The first known language of a list such as `fr, zh-CN;q=0.8, en`.
    pub(super) fn choose(wanted: &str) -> Self {
        let known = wanted
            .split(',')
            .find_map(|part| match part.trim().get(..2)? {
                "zh" => Some(Self::Chinese),
                "en" => Some(Self::English),
                _ => None,
            });
        known.unwrap_or(Self::English)
    }

    pub(super) fn code(self) -> &'static str {
        match self {
            Self::English => "en",
            Self::Chinese => "zh",
        }
    }

    pub(super) fn translate(self, text: &str) -> &str {
        match self {
            Self::English => text,
            Self::Chinese => CHINESE.get(text).copied().unwrap_or(text),
        }
    }
}

/// Who reads the page, and when.
#[derive(Clone, Debug)]
pub(super) struct DisplayLocale {
    pub(super) language: ConsoleLanguage,
    pub(super) zone: TimeZone,
    pub(super) now_ms: i64,
}

/// Shown for everything that no server has answered yet.
fn unknown(reader: &DisplayLocale) -> Value {
    let why = reader.language.translate("not known");
    Value::from_safe_string(format!(r#"<span class="unknown" title="{why}">?</span>"#))
}

/// Digits in groups of three. The whole number is shown, however long it is.
fn grouped(number: i128) -> String {
    let digits = number.unsigned_abs().to_string();
    let mut text = String::new();
    if number < 0 {
        text.push('−');
    }
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

fn rounded(number: f64) -> String {
    if number != 0.0 && number.abs() < 10.0 {
        format!("{number:.1}").replace('-', "−")
    } else {
        grouped(number.round() as i128)
    }
}

fn bytes(number: f64) -> String {
    const UNITS: [&str; 6] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
    let mut number = number;
    let mut unit = 0;
    while number >= 1024.0 && unit + 1 < UNITS.len() {
        (number, unit) = (number / 1024.0, unit + 1);
    }
    if unit == 0 || number >= 100.0 {
        format!("{number:.0} {}", UNITS[unit])
    } else {
        format!("{number:.1} {}", UNITS[unit])
    }
}

/// The points of a trend for a line in SVG, 240 wide and 40 high. The lowest value is 0.
fn line(points: &Value) -> Option<String> {
    let pair = |point: Value| -> Option<(f64, f64)> {
        let part = |index: usize| f64::try_from(point.get_item_by_index(index).ok()?).ok();
        Some((part(0)?, part(1)?))
    };
    let points: Vec<(f64, f64)> = points.try_iter().ok()?.filter_map(pair).collect();
    let first = points.first()?.0;
    let last = points.last()?.0;
    let most = points.iter().map(|point| point.1).fold(1.0, f64::max);
    let place = |(at, value): &(f64, f64)| {
        let x = (at - first) / (last - first).max(1.0) * 240.0;
        format!("{x:.1},{:.1}", 39.0 - value / most * 38.0)
    };
    Some(points.iter().map(place).collect::<Vec<_>>().join(" "))
}

impl DisplayLocale {
    pub(super) fn zone_name(&self) -> String {
        match self.zone.iana_name() {
            Some(name) => name.to_owned(),
            None => Timestamp::now()
                .to_zoned(self.zone.clone())
                .strftime("UTC%:z")
                .to_string(),
        }
    }

    /// Two units at most, such as `3 h 5 min`.
    fn span(&self, ms: i64) -> String {
        const UNITS: [(i64, &str); 4] = [
            (86_400, "{} d"),
            (3_600, "{} h"),
            (60, "{} min"),
            (1, "{} s"),
        ];
        let mut seconds = ms.max(0) / 1000;
        if seconds == 0 {
            return format!("{} ms", ms.max(0));
        }
        let mut parts = Vec::new();
        for (size, unit) in UNITS {
            if seconds >= size && parts.len() < 2 {
                let text = self.language.translate(unit);
                parts.push(text.replace("{}", &(seconds / size).to_string()));
            } else if !parts.is_empty() {
                break;
            }
            seconds %= size;
        }
        parts.join(" ")
    }

    fn exact(&self, ms: i64) -> Option<String> {
        let time = Timestamp::from_millisecond(ms).ok()?;
        Some(
            time.to_zoned(self.zone.clone())
                .strftime("%Y-%m-%d %H:%M:%S")
                .to_string(),
        )
    }

    fn ago(&self, ms: i64) -> String {
        let text = |text| self.language.translate(text);
        match self.now_ms - ms {
            since if since < -1_000 => text("in {}").replace("{}", &self.span(-since)),
            since if since < 2_000 => text("just now").to_owned(),
            since => {
                // The larger unit is enough.
                let span = self.span(since);
                let mut words = span.split(' ');
                let first: Vec<&str> = words.by_ref().take(2).collect();
                text("{} ago").replace("{}", &first.join(" "))
            }
        }
    }

    /// Reads a time: milliseconds since 1970, a date with or without time in the reader's zone,
    /// `now`, or `-30m`.
    pub(super) fn parse(&self, text: &str) -> Option<i64> {
        if text == "now" {
            return Some(self.now_ms);
        }
        if let Some(past) = text.strip_prefix('-') {
            let (number, unit) = past.split_at_checked(past.len().checked_sub(1)?)?;
            let seconds = match unit {
                "s" => 1,
                "m" => 60,
                "h" => 3_600,
                "d" => 86_400,
                _ => return None,
            };
            let past = number.parse::<i64>().ok()?.checked_mul(seconds * 1000)?;
            return self.now_ms.checked_sub(past);
        }
        if let Ok(ms) = text.parse::<i64>() {
            return Some(ms);
        }
        let time: DateTime = text.replace(' ', "T").parse().ok()?;
        Some(
            time.to_zoned(self.zone.clone())
                .ok()?
                .timestamp()
                .as_millisecond(),
        )
    }

    pub(super) fn add_to(&self, templates: &mut Environment<'static>) {
        let language = self.language;
        // Further values replace each `{}` in turn.
        templates.add_filter("t", move |text: String, values: Option<Vec<String>>| {
            let mut text = language.translate(&text).to_owned();
            for value in values.into_iter().flatten() {
                text = text.replacen("{}", &value.replace("{}", "{ }"), 1);
            }
            text
        });
        let mut add = |name: &'static str, show: fn(&Self, &Value) -> Option<Value>| {
            let reader = self.clone();
            templates.add_filter(name, move |value: Value| {
                let known = !matches!(value.kind(), ValueKind::None | ValueKind::Undefined);
                known
                    .then(|| show(&reader, &value))
                    .flatten()
                    .unwrap_or_else(|| unknown(&reader))
            });
        };
        add("num", |_, value| {
            Some(grouped(i128::try_from(value.clone()).ok()?).into())
        });
        add("rate", |_, value| {
            Some(rounded(f64::try_from(value.clone()).ok()?).into())
        });
        add("bytes", |_, value| {
            Some(bytes(f64::try_from(value.clone()).ok()?).into())
        });
        add("percent", |_, value| {
            Some(format!("{:.0} %", f64::try_from(value.clone()).ok()? * 100.0).into())
        });
        add("span", |reader, value| {
            Some(reader.span(i64::try_from(value.clone()).ok()?).into())
        });
        add("exact", |reader, value| {
            Some(reader.exact(i64::try_from(value.clone()).ok()?)?.into())
        });
        add("line", |_, value| Some(line(value)?.into()));
        // Both forms side by side: how long ago, and when.
        add("when", |reader, value| {
            let ms = i64::try_from(value.clone()).ok()?;
            let ago = reader.ago(ms);
            let exact = reader.exact(ms)?;
            Some(Value::from_safe_string(format!(
                r#"<span class="when">{ago} <time>{exact}</time></span>"#
            )))
        });
    }
}

#[cfg(test)]
mod tests {
    use super::super::request_context::TEMPLATES;
    use super::*;

    fn reader(language: ConsoleLanguage) -> DisplayLocale {
        DisplayLocale {
            language,
            zone: TimeZone::UTC,
            now_ms: 1_700_000_000_000,
        }
    }

    #[test]
    fn every_text_has_a_translation() {
        let mut missing = Vec::new();
        let mut check = |text: &str| {
            if !CHINESE.contains_key(text) {
                missing.push(text.to_owned());
            }
        };

        for (_, template) in TEMPLATES {
            for (end, _) in template.match_indices("\"|t") {
                let begin = template[..end].rfind('"').unwrap() + 1;
                check(&template[begin..end]);
            }
        }

        for texts in health::Reason::ALL.iter().map(|r| r.description()) {
            check(texts.template);
            check(texts.impact);
            check(texts.remedy);
        }

        admin::DIAGNOSIS_TEXTS.iter().for_each(|text| check(text));
        for state in admin::MessageConsumptionState::ALL {
            check(state.text());
        }
        assert!(
            missing.is_empty(),
            "chinese.txt lacks:\n{}",
            missing.join("\n")
        );
    }

    #[test]
    fn numbers_stay_exact_and_unknown_is_not_zero() {
        let mut templates = Environment::new();
        reader(ConsoleLanguage::English).add_to(&mut templates);
        let show = |template: &str| {
            let context = minijinja::context! { n => i64::MAX, none => None::<i64>, at => 1_699_999_000_000_i64 };
            templates
                .render_named_str("a.html", template, context)
                .unwrap()
        };
        assert_eq!(show("{{ n|num }}"), "9,223,372,036,854,775,807");
        assert!(show("{{ none|num }}{{ none|rate }}").matches('?').count() == 2);
        assert_eq!(
            show("{{ 1536|bytes }} {{ 0.25|rate }} {{ 12345.6|rate }}"),
            "1.5 KiB 0.2 12,346"
        );
        assert!(show("{{ at|when }}").contains("16 min ago <time>2023-11-14 21:56:40</time>"));
        assert_eq!(
            show(r#"{{ "a {} b {}"|t(["<x>", "{}"]) }}"#),
            "a &lt;x&gt; b { }"
        );
    }

    #[test]
    fn times_are_read_in_the_zone_of_the_reader() {
        let reader = reader(ConsoleLanguage::Chinese);
        assert_eq!(reader.parse("-2h"), Some(reader.now_ms - 7_200_000));
        assert_eq!(reader.parse("2023-11-14T22:13"), Some(1_699_999_980_000));
        assert_eq!(reader.parse("2023-11-14 22:13:20"), Some(reader.now_ms));
        assert_eq!(reader.parse("soon"), None);
        assert_eq!(reader.ago(reader.now_ms - 3_700_000), "1 小时前");
        assert_eq!(
            ConsoleLanguage::choose("fr, zh-CN;q=0.8, en"),
            ConsoleLanguage::Chinese
        );
    }
}
