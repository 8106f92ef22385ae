//! Displays service progress as Docker does, with `overall progress: M out of N tasks` and a line for each task.
//!
//! On a terminal, the lines are redrawn in place. With more than 20 tasks, the task lines are replaced by one line per
//! distinct error. Without a terminal, each changed summary and each new error is printed as a new line.

use std::collections::{BTreeMap, BTreeSet};

use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use mesh_api::mesh::ReplicaProgress;

use super::Output;
use super::text::{plural, printable};

/// Maximum number of tasks for which individual progress lines are shown.
const MAX_TASK_LINES: usize = 20;

/// Width of a task's progress bar, in characters.
const BAR_WIDTH: usize = 50;

/// The task states, each with its step on the progress bar.
const STATES: [(&str, usize); 9] = [
    ("new", 1),
    ("pending", 3),
    ("assigned", 4),
    ("accepted", 5),
    ("preparing", 6),
    ("ready", 7),
    ("starting", 8),
    ("running", RUNNING),
    ("complete", COMPLETE),
];

/// The step of the `running` state, at which a task's progress bar is full.
const RUNNING: usize = 9;
const COMPLETE: usize = 10;

/// A snapshot of a service's progress, ready for display.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ProgressView {
    /// Summary lines for the whole service, each of the form `SUBJECT: text`.
    pub summary: Vec<String>,
    /// The progress of each task.
    pub tasks: Vec<ReplicaProgress>,
    /// Whether the service is rolling back, in which case the progress bars run backwards.
    pub rolling_back: bool,
}

/// A progress display that redraws in place on a terminal and appends lines otherwise.
pub struct Progress {
    quiet: bool,
    /// Text to print at the start of each line.
    prefix: String,
    screen: Option<Screen>,
    /// The last summary line printed for each subject, such as `overall progress`. Unchanged lines are not printed
    /// again.
    summary: BTreeMap<String, String>,
    /// The unresolved errors that have already been printed. They are not printed again.
    errors: BTreeSet<String>,
}

impl Progress {
    /// Creates a display that redraws in place if `interactive` is set, and appends lines otherwise. If `quiet` is set,
    /// it prints nothing.
    pub fn new(quiet: bool, interactive: bool) -> Self {
        let screen = (interactive && !quiet).then(Screen::default);
        Self {
            quiet,
            prefix: String::new(),
            screen,
            summary: BTreeMap::new(),
            errors: BTreeSet::new(),
        }
    }

    /// Sets the text to print at the start of each line.
    #[must_use]
    pub fn with_prefix(self, prefix: &str) -> Self {
        Self {
            prefix: prefix.to_owned(),
            ..self
        }
    }

    /// Redraws the progress on a terminal, or else prints the changes since the last call.
    pub fn show(&mut self, view: &ProgressView, output: &mut Output) {
        if self.quiet {
            return;
        }
        match &mut self.screen {
            Some(screen) => {
                let tasks = task_lines(&view.tasks, view.rolling_back);
                let lines = view.summary.iter().cloned().chain(tasks);
                screen.show(lines.map(|line| format!("{}{line}", self.prefix)).collect());
            }
            None => self.write_changes(view, output),
        }
    }

    /// Stops drawing and leaves the last lines on the terminal.
    pub fn finish(&mut self, output: &mut Output) {
        if let Some(screen) = self.screen.take() {
            screen.finish(output);
        }
    }

    /// Prints the summary lines and task errors that have changed since the last call.
    fn write_changes(&mut self, view: &ProgressView, output: &mut Output) {
        for line in &view.summary {
            let subject = line.split(':').next().unwrap_or_default();
            if self.summary.get(subject) != Some(line) {
                output.note(&format!("{}{line}", self.prefix));
                self.summary.insert(subject.to_owned(), line.clone());
            }
        }
        let mut current = BTreeSet::new();
        for task in view.tasks.iter().filter(|task| !task.error.is_empty()) {
            let error = printable(&task.error);
            if !self.errors.contains(&error) && !current.contains(&error) {
                output.note(&format!("{}{}: {error}", self.prefix, task.label));
            }
            current.insert(error);
        }
        self.errors = current;
    }
}

/// A block of terminal lines that is redrawn in place.
pub struct Screen {
    all: MultiProgress,
    bars: Vec<ProgressBar>,
    /// The lines currently displayed.
    lines: Vec<String>,
}

impl Default for Screen {
    fn default() -> Self {
        Self {
            all: MultiProgress::new(),
            bars: Vec::new(),
            lines: Vec::new(),
        }
    }
}

impl Screen {
    /// Replaces the displayed lines with `lines`.
    pub fn show(&mut self, lines: Vec<String>) {
        while self.bars.len() < lines.len() {
            self.bars.push(self.all.add(line_bar()));
        }
        while self.bars.len() > lines.len() {
            if let Some(bar) = self.bars.pop() {
                self.all.remove(&bar);
            }
        }
        for (bar, line) in self.bars.iter().zip(&lines) {
            bar.set_message(line.clone());
        }
        self.lines = lines;
    }

    /// Stops redrawing and prints the final lines permanently.
    pub fn finish(self, output: &mut Output) {
        for bar in &self.bars {
            bar.finish_and_clear();
        }
        for line in &self.lines {
            output.note(line);
        }
    }
}

fn line_bar() -> ProgressBar {
    let style = ProgressStyle::with_template("{msg}").unwrap_or_else(|_| ProgressStyle::default_bar());
    ProgressBar::no_length().with_style(style)
}

/// Formats one line per task, or one line per distinct error if there are more than [`MAX_TASK_LINES`] tasks.
fn task_lines(tasks: &[ReplicaProgress], rolling_back: bool) -> Vec<String> {
    if tasks.len() <= MAX_TASK_LINES {
        return tasks.iter().map(|task| task_line(task, rolling_back)).collect();
    }
    let mut errors: BTreeMap<String, u64> = BTreeMap::new();
    for task in tasks.iter().filter(|task| !task.error.is_empty()) {
        *errors.entry(printable(&task.error)).or_default() += 1;
    }
    errors
        .iter()
        .map(|(error, count)| format!("{}: {error}", plural(*count, "task")))
        .collect()
}

fn task_line(task: &ReplicaProgress, rolling_back: bool) -> String {
    let ReplicaProgress {
        label, state, error, ..
    } = task;
    if !error.is_empty() {
        return format!("{label}: {}", printable(error));
    }
    let Some((_, done)) = STATES.iter().find(|(known, _)| known == state) else {
        return format!("{label}: {state:<9}");
    };
    let (done, all) = match (rolling_back, *done) {
        (true, done) => (RUNNING.saturating_sub(done), RUNNING),
        (false, COMPLETE) => (COMPLETE, COMPLETE),
        (false, done) => (done, RUNNING),
    };
    let filled = done * BAR_WIDTH / all;
    format!(
        "{label}: {state:<9} [{}>{}]",
        "=".repeat(filled),
        " ".repeat(BAR_WIDTH - filled)
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::captured;

    fn task(label: &str, state: &str, error: &str) -> ReplicaProgress {
        ReplicaProgress {
            label: label.to_owned(),
            state: state.to_owned(),
            error: error.to_owned(),
            ..ReplicaProgress::default()
        }
    }

    fn view(summary: &str, tasks: &[ReplicaProgress]) -> ProgressView {
        ProgressView {
            summary: vec![summary.to_owned()],
            tasks: tasks.to_vec(),
            rolling_back: false,
        }
    }

    #[test]
    fn task_progress_line_contains_progress_bar_or_error() {
        let line = |task: &ReplicaProgress| task_line(task, false);
        assert_eq!(
            line(&task("1/5", "running", "")),
            format!("1/5: running   [{}>]", "=".repeat(50))
        );
        assert_eq!(
            line(&task("1/5", "complete", "")),
            format!("1/5: complete  [{}>]", "=".repeat(50))
        );
        assert_eq!(
            line(&task(" 3/12", "new", "")),
            format!(" 3/12: new       [=====>{}]", " ".repeat(45))
        );
        assert_eq!(
            line(&task(
                "2/3",
                "pending",
                "no suitable node\n(1 node not available for new tasks)"
            )),
            "2/3: no suitable node (1 node not available for new tasks)"
        );
        assert_eq!(line(&task("2/3", "failed", "")), "2/3: failed   ");
        let back = |state| task_line(&task("1/1", state, ""), true);
        assert_eq!(back("running"), format!("1/1: running   [>{}]", " ".repeat(50)));
        assert_eq!(back("new"), format!("1/1: new       [{}>      ]", "=".repeat(44)));
        assert_eq!(line(&task("2/3", "failed", &"x".repeat(90))).chars().count(), 95);
    }

    #[test]
    fn progress_output_has_one_line_per_error_if_there_are_many_tasks() {
        let mut tasks = vec![task("1/21", "running", ""), task("2/21", "failed", "crashed")];
        tasks.extend((3..=21).map(|at| task(&format!("{at}/21"), "pending", "no suitable node")));
        assert_eq!(
            task_lines(&tasks, false),
            ["1 task: crashed", "19 tasks: no suitable node"]
        );
    }

    #[test]
    fn progress_lines_are_not_repeated_when_output_is_not_a_terminal() {
        let text = captured(|output| {
            let mut progress = Progress::new(false, false);
            progress.show(&view("overall progress: waiting for new tasks", &[]), output);
            let half = "overall progress: 0 out of 2 tasks";
            let stuck = [
                task("1/2", "pending", "no memory"),
                task("2/2", "pending", "no memory"),
            ];
            progress.show(
                &view(half, &[task("1/2", "new", ""), task("2/2", "new", "")]),
                output,
            );
            progress.show(&view(half, &stuck), output);
            progress.show(&view(half, &stuck[..1]), output);
            progress.show(&view(half, &[task("1/2", "starting", "")]), output);
            progress.show(&view(half, &stuck[1..]), output);
            progress.show(&view("overall progress: 2 out of 2 tasks", &[]), output);
            progress.finish(output);
            Ok(())
        });
        assert_eq!(
            text,
            "overall progress: waiting for new tasks\noverall progress: 0 out of 2 tasks\n1/2: no memory\n\
             2/2: no memory\noverall progress: 2 out of 2 tasks\n"
        );
        let silent = captured(|output| {
            let mut progress = Progress::new(true, false);
            progress.show(
                &view("overall progress: 0 out of 1 tasks", &[task("1/1", "new", "x")]),
                output,
            );
            progress.finish(output);
            Ok(())
        });
        assert_eq!(silent, "");
    }
}
