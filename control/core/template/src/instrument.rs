//! Rewrites a syntax tree so that gotmpl calls our hooks, which [`crate::engine`] implements as template functions.
//!
//! For example, `{{upper .A.B}}` becomes `{{upper (GET . "A" "B") | GET | PRINT}}`. The names of the hooks contain a
//! space, so a template cannot call them.

use std::mem;

use gotmpl::parse::{CommandNode, Expr, ListNode, Node, PipeNode, Pos};

use crate::error::TemplateError;

/// Name of the hook function that is called for every value in a template. The first argument is the value. Any further
/// arguments are the names of fields to look up in that value.
pub const GET: &str = "hook get";
/// Name of the internal template function that receives each value before the template prints that value.
pub const PRINT: &str = "hook print";
/// Name of the hook function that is called when a template starts a `range` loop. The function receives the value that
/// the loop iterates over.
pub const RANGE: &str = "hook range";
/// Name of the internal template function that handles method calls such as `{{.Label "a"}}`. The function receives the
/// value of `.Label`, followed by the call's arguments.
pub const METHOD: &str = "hook method";

/// Dummy source position for the syntax nodes that this module inserts. It is never shown, because gotmpl does not
/// report positions during execution.
const INSERTED: Pos = Pos { offset: 0, line: 0 };

/// Inserts calls to the hook functions into the syntax tree `list`. Fails if the template calls a function that is not
/// in `functions`.
pub fn instrument(list: &mut ListNode, functions: &[&str]) -> Result<(), TemplateError> {
    for node in &mut list.nodes {
        let is_range = matches!(node, Node::Range(_));
        match node {
            Node::Action(action) => {
                pipeline(&mut action.pipe, functions)?;
                if action.pipe.decl.is_empty() {
                    action.pipe.commands.push(hook(PRINT, []));
                }
            }
            Node::If(branch) | Node::With(branch) | Node::Range(branch) => {
                pipeline(&mut branch.pipe, functions)?;
                branch.pipe.commands.extend(is_range.then(|| hook(RANGE, [])));
                instrument(&mut branch.body, functions)?;
                branch
                    .else_body
                    .iter_mut()
                    .try_for_each(|body| instrument(body, functions))?;
            }
            Node::Template(call) => match &mut call.pipe {
                Some(pipe) => pipeline(pipe, functions)?,
                None => call.pipe = Some(get(Expr::Nil(INSERTED), Vec::new())),
            },
            Node::List(list) => instrument(list, functions)?,
            Node::Text(_) | Node::Define(_) | Node::Break(_) | Node::Continue(_) => {}
        }
    }
    Ok(())
}

fn pipeline(pipe: &mut PipeNode, functions: &[&str]) -> Result<(), TemplateError> {
    for (position, command) in mem::take(&mut pipe.commands).into_iter().enumerate() {
        let has_arguments = position > 0 || command.args.len() > 1;
        let mut args = Vec::with_capacity(command.args.len());
        for expr in command.args {
            match expr {
                Expr::Identifier(_, ref name) if args.is_empty() && functions.contains(&name.as_str()) => {
                    args.push(expr);
                }
                _ if args.is_empty() && has_arguments => {
                    args.extend([
                        Expr::Identifier(INSERTED, METHOD.into()),
                        operand(expr, functions)?,
                    ]);
                }
                _ => args.push(operand(expr, functions)?),
            }
        }
        let is_call = matches!(args.first(), Some(Expr::Identifier(..)));
        pipe.commands.push(CommandNode {
            pos: command.pos,
            args,
        });
        pipe.commands.extend(is_call.then(|| hook(GET, [])));
    }
    Ok(())
}

fn operand(expr: Expr, functions: &[&str]) -> Result<Expr, TemplateError> {
    let (base, path) = match expr {
        Expr::Pipe(pos, mut pipe) => {
            pipeline(&mut pipe, functions)?;
            return Ok(Expr::Pipe(pos, pipe));
        }
        Expr::Identifier(_, name) if !functions.contains(&name.as_str()) => {
            return Err(TemplateError::Syntax {
                reason: format!("function \"{name:.64}\" not defined"),
            });
        }
        Expr::Field(pos, path) => (Expr::Dot(pos), path),
        Expr::Variable(pos, name, path) => (Expr::Variable(pos, name, Vec::new()), path),
        Expr::Chain(_, base, path) => (operand(*base, functions)?, path),
        other => (other, Vec::new()),
    };
    let path = path
        .iter()
        .map(|name| Expr::String(INSERTED, name.as_str().into()));
    Ok(Expr::Pipe(INSERTED, get(base, path.collect())))
}

fn get(base: Expr, path: Vec<Expr>) -> PipeNode {
    let commands = vec![hook(GET, [base].into_iter().chain(path))];
    PipeNode {
        pos: INSERTED,
        decl: Vec::new(),
        commands,
        is_assign: false,
    }
}

fn hook(name: &str, args: impl IntoIterator<Item = Expr>) -> CommandNode {
    let args = [Expr::Identifier(INSERTED, name.into())].into_iter().chain(args);
    CommandNode {
        pos: INSERTED,
        args: args.collect(),
    }
}
