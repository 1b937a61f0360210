//! The blocks of a page.

/// A fenced block that can be typed into a shell.
pub(crate) struct Block {
    /// The line of the page that it begins at.
    pub(crate) line: usize,
    /// True if the page shows the output.
    pub(crate) has_output: bool,
    pub(crate) steps: Vec<Step>,
}

pub(crate) struct Step {
    pub(crate) command: String,
    pub(crate) output: String,
}

impl Block {
    pub(crate) fn first_line(&self) -> &str {
        self.steps.first().and_then(|step| step.command.lines().next()).unwrap_or_default()
    }
}

pub(crate) fn blocks(page: &str) -> Vec<Block> {
    let mut found = Vec::new();
    let mut lines = page.lines().enumerate();
    while let Some((at, line)) = lines.next() {
        let Some(language) = line.strip_prefix("```") else { continue };
        let text: Vec<&str> =
            lines.by_ref().map(|(_, line)| line).take_while(|line| *line != "```").collect();
        let has_output = language == "console";
        if has_output || language == "sh" {
            let steps = if has_output { session(&text) } else { script(&text) };
            found.push(Block { line: at + 2, has_output, steps });
        }
    }
    found
}

fn script(text: &[&str]) -> Vec<Step> {
    vec![Step { command: text.join("\n"), output: String::new() }]
}

/// Splits a session into commands after `$ `, each with the lines up to the next one. A here-document belongs
/// to its command.
fn session(text: &[&str]) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    let mut document: Option<String> = None;
    for line in text {
        if let (Some(end), Some(step)) = (&document, steps.last_mut()) {
            step.command.push('\n');
            step.command.push_str(line);
            if line == end {
                document = None;
            }
        } else if let Some(command) = line.strip_prefix("$ ") {
            document =
                command.split_once("<<'").and_then(|(_, rest)| rest.strip_suffix('\'')).map(str::to_owned);
            steps.push(Step { command: command.to_owned(), output: String::new() });
        } else if let Some(step) = steps.last_mut() {
            step.output.push_str(line);
            step.output.push('\n');
        }
    }
    steps
}
