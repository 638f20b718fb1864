"""Generated scripts hide their state behind wrappers, and change it between calls."""

import itertools
import re

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

#: Where a number lives: the code for the script, that for its module `lib`, and the expression.
PLACES = [
    ("v$ = 0", "", "v$"),
    ("v$ = {'k': [0]}", "", "v$['k'][0]"),
    ("v$ = np.zeros(9000, int)", "", "v$[-2]"),
    ("class C$: x = 0\nclass D$(C$): pass", "", "C$.x"),
    ("@dataclasses.dataclass\nclass C$: x: int = 0\nv$ = C$()", "", "v$.x"),
    ("class C$: __slots__ = 'x',\nv$ = C$(); v$.x = 0; w$ = {v$}", "", "[*w$][0].x"),
    ("v$ = [0]; w$ = (v$, v$)", "", "w$[w$[0] is v$][0]"),
    ("def v$(): pass\nv$.x = 0", "", "v$.x"),
    ("def v$(x=[0]): return x", "", "v$()[0]"),
    ("v$ = (lambda x: lambda: x)([0])", "", "v$()[0]"),
    ("class E$(enum.Enum): A = 1\nE$.A.x = 0", "", "E$(1).x"),
    ("", "v$ = 0", "lib.v$"),
    ("", "v$ = 0\ndef get$(): return sys.modules[__name__]", "lib.get$().v$"),
    ("", "v$ = {'k': 0}\ndef get$(): return v$", "lib.get$()['k']"),
    ("", "class C$: x = 0", "lib.C$.x"),
    ("from LIB import v$", "class C$: x = 0\nv$ = C$()", "v$.x"),
    ("", "v$ = types.SimpleNamespace(x=0, lock=threading.Lock())", "lib.v$.x"),
]

#: How the function `g` gets the result of `f`: the code for the script, and that for its module.
WRAPPERS = [
    ("g = lambda: f()", ""),
    ("g = functools.partial(lambda h: h(), f)", ""),
    ("def g(h=f): return h()", ""),
    ("t$ = {'k': [f]}\ndef g(): return t$['k'][0]()", ""),
    ("class W$:\n def __call__(self): return f()\ng = W$()", ""),
    ("class W$:\n h = staticmethod(f)\n @classmethod\n def m(cls): return cls.h()\ng = W$.m", ""),
    ("class W$:\n p = property(lambda _: f())\ng = lambda: W$().p", ""),
    ("u$ = np.vectorize(lambda _: f(), otypes=[object])\ng = lambda: u$(0).item()", ""),
    ("g = np.errstate(all='ignore')(lambda: f())", ""),
    ("c$ = functools.cache(lambda: f()); caches.append(c$); g = c$", ""),
    ("lib.hook$ = f; g = lib.run$", "hook$ = None\ndef run$(): return hook$()"),
    ("g = lib.wrap$(f)", "def wrap$(h):\n @functools.wraps(h)\n def inner(): return h()\n return inner"),
    ("g = lib.W$(f).m", "class W$:\n def __init__(self, h): self.h = h\n def m(self): return self.h()"),
]

CALLS = [
    "node.parallel_for(3, lambda rows: body(rows.start))",
    "node.map(body, range(3))",
    "node.parallel_for(3, lambda rows, h: h(rows.start), h=body)",
]
IMPORTS = "import dataclasses, enum, functools, sys, threading, types\nimport numpy as np\n"
CLEAR = "for cache in caches: cache.cache_clear()"


@st.composite
def programs(draw):
    """Return a script and its module.  ``LIB`` stands for the module's name."""
    script, library, numbers = [IMPORTS, "import LIB as lib", "caches = []"], [IMPORTS], itertools.count()

    def add(for_script, for_library, *expressions):
        number = str(next(numbers))
        script.append(for_script.replace("$", number))
        library.append(for_library.replace("$", number))
        return [each.replace("$", number) for each in expressions]

    def wrapped(statement):
        name = f"f{next(numbers)}"
        script.append(f"def {name}():\n {statement}")
        for code, module in draw(st.lists(st.sampled_from(WRAPPERS), max_size=3)):
            outer = f"f{next(numbers)}"
            add(re.sub(r"\bg\b", outer, re.sub(r"\bf\b", name, code)), module)
            name = outer
        return name

    places = [add(*each)[0] for each in draw(st.lists(st.sampled_from(PLACES), min_size=1, max_size=4))]
    readers = [wrapped(f"return int({place})") for place in places]
    for step in draw(st.lists(st.sampled_from(["change", "read", "read", "write"]), min_size=2, max_size=8)):
        place, call = draw(st.sampled_from(places)), draw(st.sampled_from(CALLS))
        if step == "change":
            script.append(f"{place} = {draw(st.integers(0, 3))}\n{CLEAR}")
        elif step == "read":
            chosen = draw(st.lists(st.sampled_from(readers), min_size=1, max_size=3))
            script.append(f"body = lambda i: [i, {', '.join(f'{each}()' for each in chosen)}]")
            script.append(f"assert {call} == list(map(body, range(3)))")
        else:
            writer = wrapped(f"{f'global {place}; ' * place.isidentifier()}{place} += 1")
            script.append(f"body = lambda i: i == {draw(st.integers(0, 2))} and {writer}()")
            script.append(f"with refused('Return the|Create (the array|it with)'): {call}\n{CLEAR}")
    return "\n".join(script), "\n".join(library)


@pytest.mark.parametrize("part", range(3))
def test_a_script_gets_the_serial_result_and_only_writes_are_refused(run, tmp_path, part):
    found = []

    @settings(max_examples=settings.default.max_examples * 3, derandomize=True, database=None)
    @given(programs())
    def collect(program):
        found.append(program)

    collect()
    found = found[part::3]
    for number, (script, library) in enumerate(found):
        (tmp_path / f"program{number}.py").write_text(script.replace("LIB", f"lib{number}"))
        (tmp_path / f"lib{number}.py").write_text(library)
    run(f"""
        for name in map("program{{}}.py".format, range({len(found)})):
            exec(compile(open(name).read(), name, "exec"))
    """)
