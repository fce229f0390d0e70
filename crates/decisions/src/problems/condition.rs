//! Something that a detector finds wrong.

use std::fmt;
use std::time::Duration;

use phalanx_admin::{Code, ProblemSeverity, Subject};
use phalanx_flow::MemberId;

/// A failover or a server's restart ends within this time. With the time to detect it, an outage is critical within 15 s.
pub const BRIEF_OUTAGE: Duration = Duration::from_secs(8);

/// Creates a [`Condition`]: `condition!(about, severity, summary, detail, fields…)`.
///
/// `about` is a code, or a code and a subject. `summary` is the log's fixed message. `detail` gives the cause and the
/// remedy; members that report the same sentence are listed together, so it should have no figures that change. The
/// fields are those of `tracing`, and the log's target is the calling module. A field without `%` must be an owned value.
#[macro_export]
macro_rules! condition {
    ($about:expr, $severity:expr, $summary:expr, $detail:expr $(, $($fields:tt)*)?) => {
        $crate::with_log_fields!(($about, $severity, $summary, $detail) [] $($($fields)*)?)
    };
}

/// Evaluates the fields of [`condition!`] one by one, because the event may be logged later.
#[doc(hidden)]
#[macro_export]
macro_rules! with_log_fields {
    ($head:tt [$($done:tt)*] %$name:ident $(, $($rest:tt)*)?) => {
        $crate::with_log_fields!($head [$($done)*] $name = %$name $(, $($rest)*)?)
    };
    ($head:tt [$($done:tt)*] $name:ident = %$value:expr $(, $($rest:tt)*)?) => {
        $crate::with_log_fields!($head [$($done)* ($name, ::tracing::field::display($value.to_string()))] $($($rest)*)?)
    };
    ($head:tt [$($done:tt)*] $name:ident = $value:expr $(, $($rest:tt)*)?) => {
        $crate::with_log_fields!($head [$($done)* ($name, $value)] $($($rest)*)?)
    };
    ($head:tt [$($done:tt)*] $name:ident $(, $($rest:tt)*)?) => {
        $crate::with_log_fields!($head [$($done)* ($name, $name)] $($($rest)*)?)
    };
    (($about:expr, $severity:expr, $summary:expr, $detail:expr) [$(($name:ident, $value:expr))*]) => {{
        let log = {
            $(let $name = $value;)*
            move |condition: &$crate::problems::Condition, severity: &str| {
                let code = condition.code.name();
                let detail = condition.detail.as_str();
                let summary = condition.summary;
                match condition.severity {
                    $crate::problems::Severity::Warning => ::tracing::warn!($($name,)* code, severity, detail, "{summary}"),
                    $crate::problems::Severity::NotReady => ::tracing::error!($($name,)* ready = false, code, severity, detail, "{summary}"),
                }
            }
        };
        $crate::problems::Condition::new($about.into(), $severity, $summary, $detail.into(), Box::new(log))
    }};
}

/// What a problem means for its member's readiness.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Severity {
    /// The member works, but the operator should fix something.
    Warning,
    /// The member cannot serve, so routers must use another one. Unless it is still joining, this needs an
    /// `impeding_reporter`.
    NotReady,
}

/// A code and a subject. A [`Code`] alone is about this member, and `(code, subject)` about something else.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct About(Code, Subject);

impl From<Code> for About {
    fn from(code: Code) -> Self {
        Self(code, Subject::default())
    }
}

impl From<(Code, Subject)> for About {
    fn from((code, subject): (Code, Subject)) -> Self {
        Self(code, subject)
    }
}

type Log = Box<dyn Fn(&Condition, &str) + Send + Sync>;

/// Something that is wrong now. [`condition!`] creates it, with the delays of its code.
#[must_use = "a condition has no effect until it is reported"]
pub struct Condition {
    /// The kind of problem.
    pub code: Code,
    /// What the problem is about.
    pub subject: Subject,
    /// Whether the member stays ready.
    pub severity: Severity,
    /// The kind of problem, in a few fixed words.
    pub summary: &'static str,
    /// The cause and the remedy, as a sentence.
    pub detail: String,
    /// The member on the other side of a partition.
    pub peer: Option<MemberId>,
    /// How long the condition must last before it is a problem.
    pub raise_after: Duration,
    /// How long the condition must be absent before the problem ends.
    pub clear_after: Duration,
    /// Logs the condition with the problem's severity, and with its detector's target and fields.
    pub log: Log,
    /// See [`Self::logging_at_end`].
    pub log_end: Option<Box<dyn Fn() + Send + Sync>>,
    has_changing_figures: bool,
    /// The problem's severity, once the condition has lasted for `critical_after`.
    urgency: ProblemSeverity,
    critical_after: Duration,
}

impl Condition {
    #[doc(hidden)]
    pub fn new(
        About(code, subject): About,
        severity: Severity,
        summary: &'static str,
        detail: String,
        log: Log,
    ) -> Self {
        let definition = code.definition();
        Self {
            code,
            subject,
            severity,
            summary,
            detail,
            peer: None,
            raise_after: definition.raise_after,
            clear_after: definition.clear_after,
            log,
            log_end: None,
            has_changing_figures: false,
            urgency: match severity {
                Severity::Warning => definition.severity,
                Severity::NotReady => ProblemSeverity::Critical,
            },
            critical_after: Duration::ZERO,
        }
    }

    /// Skips the code's `raise_after`, for a cause that never occurs in passing.
    pub fn at_once(self) -> Self {
        self.raise_after(Duration::ZERO)
    }

    /// Replaces the code's `raise_after`.
    pub fn raise_after(self, raise_after: Duration) -> Self {
        Self { raise_after, ..self }
    }

    /// Replaces the code's `clear_after`.
    pub fn clear_after(self, clear_after: Duration) -> Self {
        Self { clear_after, ..self }
    }

    /// Makes the problem critical, although its code is usually a warning.
    pub fn while_clients_fail(self) -> Self {
        Self { urgency: ProblemSeverity::Critical, ..self }
    }

    /// Makes the problem a warning, although its code is usually critical or its member is not ready.
    pub fn while_clients_are_served(self) -> Self {
        Self { urgency: ProblemSeverity::Warning, ..self }
    }

    /// Makes a critical problem a warning until it has lasted for [`BRIEF_OUTAGE`].
    pub fn critical_unless_brief(self) -> Self {
        Self { critical_after: BRIEF_OUTAGE, ..self }
    }

    /// Names the member on the other side of a partition.
    pub fn with_peer(self, peer: MemberId) -> Self {
        Self { peer: Some(peer), ..self }
    }

    /// Keeps changes of the detail out of the log and the events. The list still shows the latest.
    pub fn with_changing_figures(self) -> Self {
        Self { has_changing_figures: true, ..self }
    }

    /// Logs a further event after `problem resolved`.
    pub fn logging_at_end(self, log: impl Fn() + Send + Sync + 'static) -> Self {
        Self { log_end: Some(Box::new(log)), ..self }
    }

    /// Returns the problem's severity if the condition lasts.
    pub const fn problem_severity(&self) -> ProblemSeverity {
        self.urgency
    }

    /// Returns the problem's severity when the condition has lasted for this long.
    pub fn severity_after(&self, lasted: Duration) -> ProblemSeverity {
        if lasted < self.critical_after { ProblemSeverity::Warning } else { self.urgency }
    }

    /// Returns what makes two conditions the same problem.
    pub fn identity(&self) -> (Code, Subject) {
        (self.code, self.subject.clone())
    }

    /// Returns true if this is the same occurrence as `earlier`, apart from changing figures.
    pub fn is_recurrence_of(&self, earlier: &Self) -> bool {
        self.identity() == earlier.identity() && (self.has_changing_figures || self.detail == earlier.detail)
    }

    /// Returns true if the condition has changed enough since `logged` to be logged again.
    pub fn is_news_after(&self, logged: &Self) -> bool {
        let has_new_cause = self.detail != logged.detail && !self.has_changing_figures;
        self.severity != logged.severity || has_new_cause
    }
}

impl fmt::Debug for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {:?}: {}", self.code.name(), self.subject, self.detail)
    }
}
