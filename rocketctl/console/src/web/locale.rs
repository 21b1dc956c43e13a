//! Template filters that translate texts and format numbers and times.
//!
//! Templates and page models contain English text. The `|t` filter looks it up in `chinese.txt`, in
//! which each English line is followed by its translation.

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
    /// Returns the first supported language in a list such as `fr, zh-CN;q=0.8, en`, or English if
    /// there is none.
    pub(super) fn choose(preferences: &str) -> Self {
        let supported = preferences
            .split(',')
            .find_map(|part| match part.trim().get(..2)? {
                "zh" => Some(Self::Chinese),
                "en" => Some(Self::English),
                _ => None,
            });
        supported.unwrap_or(Self::English)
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

/// The language and time zone of the user who views a page, and the time of the request.
#[derive(Clone, Debug)]
pub(super) struct DisplayLocale {
    pub(super) language: ConsoleLanguage,
    pub(super) zone: TimeZone,
    pub(super) now_ms: i64,
}

/// Returns the placeholder that is shown for a value that no server has reported yet.
fn unknown(locale: &DisplayLocale) -> Value {
    let tooltip = locale.language.translate("not known");
    Value::from_safe_string(format!(
        r#"<span class="unknown" title="{tooltip}">?</span>"#
    ))
}

/// Formats a number with its digits in groups of three. Long numbers are never abbreviated.
fn group_digits(number: i128) -> String {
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

/// Formats a rate, with one decimal if its magnitude is below 10 and it is not zero.
fn format_rate(number: f64) -> String {
    if number != 0.0 && number.abs() < 10.0 {
        format!("{number:.1}").replace('-', "−")
    } else {
        group_digits(number.round() as i128)
    }
}

/// Formats a size in the largest binary unit that fits, such as `1.5 KiB`.
fn format_bytes(bytes: f64) -> String {
    const UNITS: [&str; 6] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];

    let mut size = bytes;
    let mut unit = 0;
    while size >= 1024.0 && unit + 1 < UNITS.len() {
        size /= 1024.0;
        unit += 1;
    }

    if unit == 0 || size >= 100.0 {
        format!("{size:.0} {}", UNITS[unit])
    } else {
        format!("{size:.1} {}", UNITS[unit])
    }
}

/// Converts the `(time, value)` samples of a trend to the points of an SVG line that is 240 wide
/// and 40 high. The bottom edge stands for the value 0. Returns `None` if there are no samples.
fn svg_points(trend: &Value) -> Option<String> {
    let parse_sample = |sample: Value| -> Option<(f64, f64)> {
        let part = |index: usize| f64::try_from(sample.get_item_by_index(index).ok()?).ok();
        Some((part(0)?, part(1)?))
    };
    let samples: Vec<(f64, f64)> = trend.try_iter().ok()?.filter_map(parse_sample).collect();

    let first_time = samples.first()?.0;
    let last_time = samples.last()?.0;
    let max_value = samples.iter().map(|sample| sample.1).fold(1.0, f64::max);

    // In SVG, y grows downwards. A margin of 1 remains above and below the line.
    let to_point = |(time, value): &(f64, f64)| {
        let x = (time - first_time) / (last_time - first_time).max(1.0) * 240.0;
        format!("{x:.1},{:.1}", 39.0 - value / max_value * 38.0)
    };
    Some(samples.iter().map(to_point).collect::<Vec<_>>().join(" "))
}

impl DisplayLocale {
    pub(super) fn zone_name(&self) -> String {
        match self.zone.iana_name() {
            Some(name) => name.to_owned(),
            None => Timestamp::now()
                .to_zoned_datetime(self.zone.clone())
                .strftime("UTC%:z")
                .to_string(),
        }
    }

    /// Formats a duration with its largest unit and the next smaller one, such as `3 h 5 min`. The
    /// smaller unit is left out if its count is 0.
    fn format_span(&self, ms: i64) -> String {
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
        for (unit_seconds, unit) in UNITS {
            if seconds >= unit_seconds && parts.len() < 2 {
                let text = self.language.translate(unit);
                parts.push(text.replace("{}", &(seconds / unit_seconds).to_string()));
            } else if !parts.is_empty() {
                break;
            }
            seconds %= unit_seconds;
        }
        parts.join(" ")
    }

    /// Formats a time as a date and a time of day in the user's time zone.
    fn format_exact(&self, ms: i64) -> Option<String> {
        let time = Timestamp::from_millisecond(ms).ok()?;
        Some(
            time.to_zoned_datetime(self.zone.clone())
                .strftime("%Y-%m-%d %H:%M:%S")
                .to_string(),
        )
    }

    /// Formats a time relative to now, such as `16 min ago`.
    fn format_relative(&self, ms: i64) -> String {
        let translate = |text| self.language.translate(text);
        match self.now_ms - ms {
            elapsed_ms if elapsed_ms < -1_000 => {
                translate("in {}").replace("{}", &self.format_span(-elapsed_ms))
            }
            elapsed_ms if elapsed_ms < 2_000 => translate("just now").to_owned(),
            elapsed_ms => {
                // Show only the larger unit, which is the first two words of the span.
                let span = self.format_span(elapsed_ms);
                let mut words = span.split(' ');
                let larger_unit: Vec<&str> = words.by_ref().take(2).collect();
                translate("{} ago").replace("{}", &larger_unit.join(" "))
            }
        }
    }

    /// Parses a time and returns it in milliseconds since 1970.
    ///
    /// The text may be:
    /// - `now`;
    /// - a relative time such as `-30m`;
    /// - a number of milliseconds since 1970;
    /// - a date with an optional time of day, in the user's time zone.
    pub(super) fn parse(&self, text: &str) -> Option<i64> {
        if text == "now" {
            return Some(self.now_ms);
        }

        // A relative time is a minus sign, a number, and a unit of one letter.
        if let Some(relative_text) = text.strip_prefix('-') {
            let unit_index = relative_text.len().checked_sub(1)?;
            let (number, unit) = relative_text.split_at_checked(unit_index)?;
            let unit_seconds = match unit {
                "s" => 1,
                "m" => 60,
                "h" => 3_600,
                "d" => 86_400,
                _ => return None,
            };
            let past_ms = number
                .parse::<i64>()
                .ok()?
                .checked_mul(unit_seconds * 1000)?;
            return self.now_ms.checked_sub(past_ms);
        }

        if let Ok(ms) = text.parse::<i64>() {
            return Some(ms);
        }

        // Anything else must be a date. The parser expects a `T` before the time of day.
        let time: DateTime = text.replace(' ', "T").parse().ok()?;
        let zoned_time = time.to_zoned_datetime(self.zone.clone()).ok()?;
        Some(zoned_time.timestamp().as_millisecond())
    }

    /// Registers the template filters that translate and format values for this locale.
    pub(super) fn add_to(&self, templates: &mut Environment<'static>) {
        // The filter `t` translates a text, and then replaces each `{}` in the translation with the
        // next of `values`. If a value itself contains `{}`, change that to `{ }`, so that it is
        // not mistaken for the next placeholder.
        let language = self.language;
        templates.add_filter("t", move |text: String, values: Option<Vec<String>>| {
            let mut translation = language.translate(&text).to_owned();
            for value in values.into_iter().flatten() {
                translation = translation.replacen("{}", &value.replace("{}", "{ }"), 1);
            }
            translation
        });

        // The other filters format a value.
        let mut add_formatter = |name: &'static str, format: fn(&Self, &Value) -> Option<Value>| {
            self.add_formatting_filter(templates, name, format);
        };

        add_formatter("num", |_, value| {
            Some(group_digits(i128::try_from(value.clone()).ok()?).into())
        });
        add_formatter("rate", |_, value| {
            Some(format_rate(f64::try_from(value.clone()).ok()?).into())
        });
        add_formatter("bytes", |_, value| {
            Some(format_bytes(f64::try_from(value.clone()).ok()?).into())
        });
        add_formatter("percent", |_, value| {
            Some(format!("{:.0} %", f64::try_from(value.clone()).ok()? * 100.0).into())
        });
        add_formatter("span", |locale, value| {
            let duration_ms = i64::try_from(value.clone()).ok()?;
            Some(locale.format_span(duration_ms).into())
        });
        add_formatter("exact", |locale, value| {
            let time_ms = i64::try_from(value.clone()).ok()?;
            Some(locale.format_exact(time_ms)?.into())
        });

        // `line` turns the samples of a trend into the points of an SVG line.
        add_formatter("line", |_, value| Some(svg_points(value)?.into()));

        // `when` shows the relative time and the exact time side by side.
        add_formatter("when", |locale, value| {
            let ms = i64::try_from(value.clone()).ok()?;
            let ago = locale.format_relative(ms);
            let exact = locale.format_exact(ms)?;
            Some(Value::from_safe_string(format!(
                r#"<span class="when">{ago} <time>{exact}</time></span>"#
            )))
        });
    }

    /// Registers the template filter `name`, which formats a value with `format`. The filter shows
    /// a question mark if the value is missing or cannot be formatted.
    fn add_formatting_filter(
        &self,
        templates: &mut Environment<'static>,
        name: &'static str,
        format: fn(&Self, &Value) -> Option<Value>,
    ) {
        let locale = self.clone();
        templates.add_filter(name, move |value: Value| {
            let formatted = match value.kind() {
                ValueKind::None | ValueKind::Undefined => None,
                _ => format(&locale, &value),
            };
            formatted.unwrap_or_else(|| unknown(&locale))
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
    fn times_are_parsed_in_the_time_zone_of_the_user() {
        let reader = reader(ConsoleLanguage::Chinese);
        assert_eq!(reader.parse("-2h"), Some(reader.now_ms - 7_200_000));
        assert_eq!(reader.parse("2023-11-14T22:13"), Some(1_699_999_980_000));
        assert_eq!(reader.parse("2023-11-14 22:13:20"), Some(reader.now_ms));
        assert_eq!(reader.parse("soon"), None);
        assert_eq!(
            reader.format_relative(reader.now_ms - 3_700_000),
            "1 小时前"
        );
        assert_eq!(
            ConsoleLanguage::choose("fr, zh-CN;q=0.8, en"),
            ConsoleLanguage::Chinese
        );
    }
}
