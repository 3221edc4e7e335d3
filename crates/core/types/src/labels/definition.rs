//! The shape of a row in the table of labels.

use crate::parse_go_duration;

/// Everything that Shoal knows about one label, apart from what it does.
#[derive(Clone, Copy, Debug)]
pub struct Label {
    /// If it ends with a dot, it is a prefix that users follow with a name of their own.
    pub name: &'static str,
    pub objects: &'static [LabelObject],
    /// The option or command of `shoal` that sets the label, if any.
    pub flag: &'static str,
    pub needs: Option<LabelNeed>,
    pub(super) value: LabelValue,
    pub(super) off: OffRule,
    pub(super) strictness: Strictness,
    /// A link to the manual, relative to the reference of labels.
    pub(super) link: &'static str,
    pub(super) help: &'static str,
}

/// The kind of object that a label is set on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LabelObject {
    Service,
    TaskContainer,
    StandaloneContainer,
    Volume,
    CsiVolume,
    Network,
    Secret,
    Config,
    Node,
    Cluster,
}

/// A group of labels in the reference and in `shoal help labels`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LabelSection {
    Services,
    Http,
    Volumes,
    Nodes,
    Cluster,
    Reserved,
}

/// Something without which a service's label has no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LabelNeed {
    Job,
    Label(&'static str),
}

/// The values that a label can have in a stored spec.
#[derive(Clone, Copy, Debug)]
pub(super) enum LabelValue {
    /// The stored words for on and for off.
    Switch(&'static str, &'static str),
    /// `true`, `false`, or another value that the parser accepts.
    SwitchOr(Parser),
    Duration,
    /// The parser decides. The value may contain durations.
    Timed(Parser),
    Parsed(Parser),
    Text,
    /// Only Shoal sets the label.
    Reserved,
}

/// Returns what is wrong with a value.
pub(super) type Parser = fn(&str) -> Result<(), String>;

/// What `off` means for a label that isn't a switch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OffRule {
    /// It is an ordinary value: either a name, or invalid.
    Ordinary,
    RemovesLabel,
    StoredAs(&'static str),
}

/// What happens to an invalid value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Strictness {
    /// Every manager rejects it when it applies the Raft entry, so the set of valid values can only
    /// change with a format level.
    RejectedByStore,
    /// The leader rejects it. A spec from an earlier release may still have it.
    RejectedByLeader,
    /// Released versions accept it, so it only gets a warning.
    Ignored,
}

impl Label {
    /// One line that says what the label does and which values it takes.
    #[must_use]
    pub fn help(&self) -> &'static str {
        self.help.trim()
    }

    #[must_use]
    pub fn is_reserved(&self) -> bool {
        matches!(self.value, LabelValue::Reserved)
    }

    /// `false` for a switch, a duration, and a label that only Shoal sets.
    #[must_use]
    pub fn takes_text(&self) -> bool {
        matches!(self.value, LabelValue::Text | LabelValue::Parsed(_) | LabelValue::SwitchOr(_))
    }

    #[must_use]
    pub fn is_prefix(&self) -> bool {
        self.name.ends_with('.')
    }

    #[must_use]
    pub fn section(&self) -> LabelSection {
        match self.objects[0] {
            _ if self.is_reserved() => LabelSection::Reserved,
            _ if self.name.starts_with(super::HTTP) => LabelSection::Http,
            LabelObject::Volume | LabelObject::CsiVolume => LabelSection::Volumes,
            LabelObject::Node => LabelSection::Nodes,
            LabelObject::Cluster => LabelSection::Cluster,
            _ => LabelSection::Services,
        }
    }

    /// The name as the manual writes it.
    #[must_use]
    pub fn shown_name(&self) -> String {
        format!("{}{}", self.name, if self.is_prefix() { "NAME" } else { "" })
    }

    /// Checks a value in its stored spelling, without regard to the object's other settings.
    pub fn check(&self, text: &str) -> Result<(), String> {
        match self.value {
            LabelValue::Switch(on, off) if text != on && text != off => {
                Err(format!("`{text}`: use {on} or {off}"))
            }
            LabelValue::Duration => parse_go_duration(text).map(drop),
            LabelValue::SwitchOr(parser)
            | LabelValue::Timed(parser)
            | LabelValue::Parsed(parser) => parser(text),
            LabelValue::Switch(..) | LabelValue::Text | LabelValue::Reserved => Ok(()),
        }
    }

    /// Starts a row. The table fills in its name and its help.
    pub(super) const fn on(objects: &'static [LabelObject], value: LabelValue) -> Self {
        Self {
            name: "",
            objects,
            flag: "",
            needs: None,
            value,
            off: OffRule::Ordinary,
            strictness: Strictness::RejectedByLeader,
            link: "",
            help: "",
        }
    }

    pub(super) const fn flag(self, flag: &'static str) -> Self {
        Self { flag, ..self }
    }

    pub(super) const fn needs(self, need: LabelNeed) -> Self {
        Self { needs: Some(need), ..self }
    }

    pub(super) const fn off_removes(self) -> Self {
        Self { off: OffRule::RemovesLabel, ..self }
    }

    pub(super) const fn off_is(self, value: &'static str) -> Self {
        Self { off: OffRule::StoredAs(value), ..self }
    }

    pub(super) const fn checked_by_store(self) -> Self {
        Self { strictness: Strictness::RejectedByStore, ..self }
    }

    pub(super) const fn only_warns(self) -> Self {
        Self { strictness: Strictness::Ignored, ..self }
    }

    pub(super) const fn see(self, link: &'static str) -> Self {
        Self { link, ..self }
    }
}

impl LabelObject {
    /// The object's name in a sentence.
    #[must_use]
    pub const fn noun(self) -> &'static str {
        match self {
            Self::Service => "service",
            Self::TaskContainer => "container",
            Self::StandaloneContainer => "standalone container",
            Self::Volume => "volume",
            Self::CsiVolume => "CSI volume",
            Self::Network => "network",
            Self::Secret => "secret",
            Self::Config => "config",
            Self::Node => "node",
            Self::Cluster => "cluster",
        }
    }
}
