//! Generates random images from a few names, so that their layers often touch the same files.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::case::{Line, Owner, time};
use super::model::Tree;

/// Where the whiteouts appear in a layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Marks {
    /// As the specification recommends.
    First,
    Anywhere,
}

pub(super) struct Chance(u64);

impl Chance {
    pub(super) fn new(seed: u64) -> Self {
        Self(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15))
    }

    /// Below `end`.
    fn number(&mut self, end: usize) -> usize {
        self.0 =
            self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as usize % end
    }

    fn one<T: Clone>(&mut self, of: &[T]) -> T {
        of[self.number(of.len())].clone()
    }

    fn path(&mut self) -> PathBuf {
        let depth = 1 + self.number(3);
        (0..depth).map(|_| self.one(&["a", "b", "c"])).collect()
    }

    fn owner(&mut self) -> Owner {
        Owner {
            mode: self.one(&[0o755, 0o700, 0o1777, 0o4750]),
            uid: self.one(&[0, 33]),
            gid: self.one(&[0, 44]),
            note: self.one(&["", "", "n"]).to_owned(),
        }
    }
}

/// Generates the layers of an image. Occasionally a layer is repeated.
pub(super) fn image(chance: &mut Chance, marks: Marks) -> Vec<Vec<Line>> {
    let (mut tree, mut layers) = (Tree::default(), Vec::<Vec<Line>>::new());
    for at in 0..2 + chance.number(4) {
        let again = (at > 0 && chance.number(12) == 0).then(|| chance.one(&layers));
        let lines = match again.filter(|lines| fits(&tree, lines)) {
            Some(lines) => lines,
            None => layer(chance, &tree, marks),
        };
        tree.apply(at, &lines);
        layers.push(lines);
    }
    layers
}

/// A layer without links, and without paths through them, can be applied to any tree.
fn fits(tree: &Tree, lines: &[Line]) -> bool {
    lines.iter().all(|line| match line {
        Line::Dir(path, _) | Line::File(path, ..) | Line::Fifo(path, _) => {
            tree.real(path).as_ref() == Some(path) && tree.can_hold(path.parent().unwrap())
        }
        Line::Remove(_) | Line::Empty(_) => true,
        Line::Symlink(..) | Line::Link(..) => false,
    })
}

/// Generates some entries on top of `below`, avoiding cases that depend on the order of entries.
fn layer(chance: &mut Chance, below: &Tree, marks: Marks) -> Vec<Line> {
    let mut removed = Vec::new();
    for _ in 0..chance.number(4) {
        let known = below.paths();
        let path = match known.is_empty() || chance.number(4) == 0 {
            true => chance.path(),
            false => chance.one(&known),
        };
        removed.push(match chance.number(4) {
            0 if chance.number(8) == 0 => Line::Empty(PathBuf::new()),
            0 => Line::Empty(path),
            _ => Line::Remove(path),
        });
    }
    let removed = without_circles(below, &removed);
    let mut tree = below.clone();
    tree.apply(0, &removed);
    let (mut lines, mut done) = (Vec::new(), LayerPaths::default());
    for _ in 0..chance.number(7) {
        let path = chance.path();
        if chance.number(2) == 0 {
            // As most tools do, with the directories that lead there.
            let parents: Vec<&Path> = path.ancestors().skip(1).collect();
            for parent in parents.into_iter().rev().filter(|path| path.file_name().is_some()) {
                let line = Line::Dir(parent.to_owned(), chance.owner());
                add(&mut tree, &mut lines, &mut done, parent, line);
            }
        }
        let line = match chance.number(8) {
            0 | 1 => Line::Dir(path.clone(), chance.owner()),
            2 => {
                Line::Symlink(path.clone(), chance.one(&["/a", "../b", "b/c", "c", "/x/y"]).into())
            }
            // The kernel gives it no attributes of users.
            3 => Line::Fifo(path.clone(), Owner { note: String::new(), ..chance.owner() }),
            4 | 5 if !tree.single_files().is_empty() => {
                Line::Link(path.clone(), chance.one(&tree.single_files()))
            }
            _ => {
                let text = format!("text{}", chance.number(1_000));
                Line::File(path.clone(), chance.owner(), text)
            }
        };
        add(&mut tree, &mut lines, &mut done, &path, line);
    }
    for mark in removed {
        let at = if marks == Marks::First { 0 } else { chance.number(lines.len() + 1) };
        lines.insert(at, mark);
    }
    lines
}

/// Drops whiteouts whose path goes through a symlink that another whiteout removes.
fn without_circles(below: &Tree, marks: &[Line]) -> Vec<Line> {
    let leads_to = |tree: &Tree, mark: &Line| match mark {
        Line::Remove(path) => tree.real(path),
        Line::Empty(path) => tree.resolve(path),
        _ => None,
    };
    let stays = |(at, mark): &(usize, &Line)| {
        let mut tree = below.clone();
        tree.apply(0, &[&marks[..*at], &marks[at + 1..]].concat());
        leads_to(&tree, mark) == leads_to(below, mark)
    };
    marks.iter().enumerate().filter(stays).map(|(_, mark)| mark.clone()).collect()
}

/// Paths that this layer has had, and the directories around them.
#[derive(Default)]
struct LayerPaths {
    paths: BTreeSet<PathBuf>,
    around: BTreeSet<PathBuf>,
    /// Links, which nobody goes through.
    links: BTreeSet<PathBuf>,
}

fn add(tree: &mut Tree, lines: &mut Vec<Line>, done: &mut LayerPaths, path: &Path, line: Line) {
    let Some(real) = tree.real(path) else { return };
    let directory = real.parent().unwrap().to_owned();
    let is_free = |path: &Path| !done.paths.contains(path) && !done.around.contains(path);
    let source = match &line {
        Line::Link(_, to) => Some(to.clone()),
        _ => None,
    };
    let is_own = source.as_ref().is_some_and(|to| *to == real || to.starts_with(&real));
    let through_link = path.ancestors().any(|path| done.links.contains(path));
    // It would replace the link by which it got there.
    let through_itself = real != *path && path.starts_with(&real);
    let is_possible = tree.can_hold(&directory) && !is_own && !through_link && !through_itself;
    if !is_free(path) || !is_free(&real) || !is_possible {
        return;
    }
    for path in [path, &real] {
        done.paths.insert(path.to_owned());
        done.around.extend(path.ancestors().skip(1).map(Path::to_owned));
    }
    if matches!(line, Line::Symlink(..)) {
        // No tool writes through a link that it has just made; where it leads may change yet.
        done.links.insert(path.to_owned());
        done.links.insert(real.clone());
    }
    if let Some(source) = source {
        done.links.insert(path.to_owned());
        done.links.insert(real);
        // What it names is now in this layer, and stays.
        done.around.extend(source.ancestors().map(Path::to_owned));
    }
    tree.add(time(0, 0), &line);
    lines.push(line);
}
