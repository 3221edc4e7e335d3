//! Parses and applies `--chmod`, in octal or in the symbolic form of chmod(1).

use serde::Serialize;

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum Chmod {
    Octal(u32),
    Symbolic(String),
}

impl Chmod {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        match u32::from_str_radix(text, 8) {
            Ok(bits @ 0..=0o7777) => Ok(Self::Octal(bits)),
            _ if change(text, 0).is_some() => Ok(Self::Symbolic(text.to_owned())),
            _ => Err(format!(
                "invalid chmod parameter: '{text}'. it should be octal string and between 0 \
                 and 07777"
            )),
        }
    }

    /// The permissions of a file whose `st_mode` is `mode`.
    #[must_use]
    pub fn apply(&self, mode: u32) -> u32 {
        match self {
            Self::Octal(bits) => *bits,
            Self::Symbolic(text) => change(text, mode).unwrap_or(mode) & 0o7777,
        }
    }
}

fn change(text: &str, mut mode: u32) -> Option<u32> {
    let is_searchable = mode & 0o170_000 == 0o040_000 || mode & 0o111 != 0;
    for clause in text.split(',') {
        let (classes, actions) = clause.split_at(clause.find(OPERATORS)?);
        let class = |c| Some([0o4700, 0o2070, 0o1007, 0o7777]["ugoa".find(c)?]);
        let all = if classes.is_empty() { 0o7777 } else { 0 };
        let mask = classes.chars().try_fold(all, |mask, c: char| Some(mask | class(c)?))?;
        for (operator, letters) in actions.matches(OPERATORS).zip(actions.split(OPERATORS).skip(1))
        {
            let letter = |c| match c {
                'X' => Some(if is_searchable { 0o111 } else { 0 }),
                'o' | 'g' | 'u' => Some((mode >> (3 * "ogu".find(c)?) & 7) * 0o111),
                _ => Some([0o444, 0o222, 0o111, 0o6000, 0o1000]["rwxst".find(c)?]),
            };
            let bits = mask & letters.chars().try_fold(0, |bits, c| Some(bits | letter(c)?))?;
            mode = match operator {
                "+" => mode | bits,
                "-" => mode & !bits,
                _ => mode & !mask | bits,
            };
        }
    }
    Some(mode)
}

const OPERATORS: [char; 3] = ['+', '-', '='];
