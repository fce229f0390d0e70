//! `~SEQ` and `~LST`, which repeat the rest of their line with changing variables.

use crate::ipvs::parse_number;

pub(super) struct Loop<'a> {
    pub(super) names: Vec<&'a str>,
    /// The variables' values in each round.
    pub(super) rounds: Box<dyn Iterator<Item = Vec<String>> + 'a>,
}

impl<'a> Loop<'a> {
    /// Splits a line that starts with a loop into the loop and its body.
    pub(super) fn split(line: &str) -> Option<(&str, &str)> {
        let is_loop = line.starts_with("~SEQ") || line.starts_with("~LST");
        is_loop.then(|| line.split_at(line.find(')').map_or(line.len(), |at| at + 1)))
    }

    pub(super) fn parse(header: &'a str) -> Option<Self> {
        let (kind, arguments) = header.strip_suffix(')')?.split_once('(')?;
        match kind.trim_end() {
            "~SEQ" => Self::sequence(arguments, |value| value.to_string()),
            "~SEQx" => Self::sequence(arguments, |value| format!("{value:x}")),
            "~LST" => Self::list(arguments),
            _ => None,
        }
    }

    /// Parses `name, [start, [step,]] end`.
    fn sequence(arguments: &'a str, format: fn(i64) -> String) -> Option<Self> {
        let mut arguments = items(arguments);
        let name = arguments.next()?;
        let signed = |text: &str| match text.strip_prefix('-') {
            Some(digits) => parse_number(digits).map(|number| -i64::from(number)),
            None => parse_number(text).map(i64::from),
        };
        let (start, step, end) = match arguments.map(signed).collect::<Option<Vec<_>>>()?[..] {
            [end] if end < 0 => (-1, -1, end),
            [end] => (1, 1, end),
            [start, end] => (start, if end < start { -1 } else { 1 }, end),
            [start, step, end] if step != 0 => (start, step, end),
            _ => return None,
        };
        let values = (0..).map(move |round| start + round * step);
        let values = values.take_while(move |value| if step > 0 { *value <= end } else { *value >= end });
        Some(Self { names: vec![name], rounds: Box::new(values.map(move |value| vec![format(value)])) })
    }

    /// Parses `name, value, …` or `{name, …}, {value, …}, …`.
    fn list(arguments: &'a str) -> Option<Self> {
        let groups: Vec<&str> = if arguments.trim_start().starts_with('{') {
            arguments.split('}').filter_map(|group| Some(group.split_once('{')?.1)).collect()
        } else {
            items(arguments).collect()
        };
        let names = items(groups.first()?).collect();
        let rounds = groups.into_iter().skip(1).map(|group| items(group).map(str::to_owned).collect());
        Some(Self { names, rounds: Box::new(rounds) })
    }
}

fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim)
}
