"""The kinds of entries in the catalog.

A function, class, module or cell is a *holder* of variables.  It travels once, as an empty skeleton, and its
variables are then assigned whenever they have changed.  So it keeps its identity on the other ranks.
"""

import abc
import builtins
import contextlib
import copyreg
import functools
import marshal
import operator
import sys
import types
from collections.abc import Callable, Iterable
from typing import Any

from dsm.worker.collectives.encoding import is_shared
from dsm.worker.loops.pickles import libraries, mapped
from dsm.worker.loops.pickles.snapshots import LARGE_BYTES
from dsm.worker.loops.process import imports, program
from dsm.worker.loops.process.program import UNBOUND
from dsm.worker.loops.state import bytecode, caches, classes

#: A function and its arguments.
Skeleton = tuple[Callable[..., Any], tuple[Any, ...]]


class Kind:
    """An entry that travels as a whole pickle, and never changes."""

    is_holder = False
    #: True if a call reaches only those of a holder's variables that its code names.
    is_named_by_code = False
    #: True for a function that remembers its results; see `caches`.
    has_cache = False

    def stamp(self, obj: Any) -> object:
        """Return something that changes when the object must travel again."""
        return None

    def skeleton(self, obj: Any) -> Skeleton:
        """Describe the object, or a holder without its variables."""
        return same, (obj,)

    def contents(self, obj: Any) -> dict[str, Any]:
        """Return a new dict with a holder's variables."""
        return {}

    def module_name(self, obj: Any) -> str | None:
        """Return the name of a holder's module, if it has one."""
        return None

    def readers(self, obj: Any, names: Iterable[str]) -> list[Callable[[], Any]]:
        """Return fast functions whose results change if one of these variables does."""
        return [functools.partial(vars(obj).get, name, UNBOUND) for name in names]

    def sizes(self, obj: Any) -> list[Callable[[], Any]]:
        """Return fast functions whose results change if a holder gets a new variable."""
        return [vars(obj).__len__]

    def assign(self, obj: Any, name: str, value: Any) -> None:
        """Set or delete a variable."""
        if value is not UNBOUND:
            setattr(obj, name, value)
        elif name in self.contents(obj):
            delattr(obj, name)


def same(obj: Any) -> Any:
    """Return the argument."""
    return obj


class _Array(Kind):
    stamp = staticmethod(operator.attrgetter("shape", "dtype"))  # type: ignore[assignment]


class _Code(Kind):
    def skeleton(self, obj: Any) -> Skeleton:
        return _code, (marshal.dumps(obj), program.submodules(bytecode.usage_of(obj).names))


def _code(data: bytes, submodules: list[str]) -> Any:
    imports.expect(submodules)
    return marshal.loads(data)


class _Namespace(Kind):
    """The global variables of a module, or of code from `exec`."""

    is_holder = is_named_by_code = True

    def module_name(self, obj: Any) -> str | None:
        return obj["__name__"] if program.owner_of(obj) else "__main__"  # ranks cannot import such a dict

    def readers(self, obj: Any, names: Iterable[str]) -> list[Callable[[], Any]]:
        return [functools.partial(obj.get, name, UNBOUND) for name in names]

    def sizes(self, obj: Any) -> list[Callable[[], Any]]:
        return [obj.__len__]

    def skeleton(self, obj: Any) -> Skeleton:
        if module := program.owner_of(obj):
            return imports.variables_of, imports.origin(module)
        special = {name: obj[name] for name in ("__name__", "__package__", "__file__") if name in obj}
        return same, (special,)

    def contents(self, obj: Any) -> dict[str, Any]:
        return dict(obj)

    def assign(self, obj: Any, name: str, value: Any) -> None:
        if value is UNBOUND:
            obj.pop(name, None)
        else:
            obj[name] = value


class _LibraryNamespace(Kind):
    def module_name(self, obj: Any) -> str | None:
        return str(obj["__name__"])

    def skeleton(self, obj: Any) -> Skeleton:
        return vars, (program.owner_of(obj),)


class _Module(Kind):
    """It holds variables only if `sys.modules` lacks it.  Otherwise, its namespace does."""

    is_holder = is_named_by_code = True

    def skeleton(self, obj: Any) -> Skeleton:
        if program.owner_of(vars(obj)):
            return imports.own_module, imports.origin(obj)
        return types.ModuleType, (obj.__name__,)

    def contents(self, obj: Any) -> dict[str, Any]:
        return {} if program.owner_of(vars(obj)) else dict(vars(obj))


class _Cell(Kind):
    is_holder = is_named_by_code = True

    def readers(self, obj: Any, names: Iterable[str]) -> list[Callable[[], Any]]:
        if not self.contents(obj):
            return [functools.partial(obj.__eq__, _cell())]
        return [functools.partial(getattr, obj, "cell_contents")]

    def sizes(self, obj: Any) -> list[Callable[[], Any]]:
        return []

    def skeleton(self, obj: Any) -> Skeleton:
        return _cell, ()

    def contents(self, obj: Any) -> dict[str, Any]:
        try:
            return {"cell_contents": obj.cell_contents}
        except ValueError:
            return {}


def _cell() -> Any:
    return types.CellType()


class _Function(Kind):
    is_holder = True

    def stamp(self, obj: Any) -> object:
        return id(obj.__code__)  # the entry keeps it alive

    def readers(self, obj: Any, names: Iterable[str]) -> list[Callable[[], Any]]:
        slots = [functools.partial(getattr, obj, name) for name in ("__defaults__", "__kwdefaults__")]
        return slots + super().readers(obj, names)

    def skeleton(self, obj: Any) -> Skeleton:
        annotations = None
        with contextlib.suppress(NameError):  # this evaluates them
            annotations = obj.__annotations__ or None
        names = obj.__name__, obj.__qualname__, obj.__module__, obj.__doc__
        code = obj.__code__, obj.__globals__, obj.__closure__
        return _function, (*code, annotations, program.has_import(obj), *names)

    def contents(self, obj: Any) -> dict[str, Any]:
        found: dict[str, Any] = obj.__dict__.copy()
        if obj.__defaults__:
            found["__defaults__"] = obj.__defaults__
        if obj.__kwdefaults__:
            found["__kwdefaults__"] = obj.__kwdefaults__
        return found


def _function(
    code: Any, variables: Any, cells: Any, annotations: Any, has_import: bool, name: str, qualified_name: str,
    module: str, doc: str,
) -> Any:  # fmt: skip
    """Reuse the imported function, because the module may have registered it with a library."""
    function: Any = (
        program.find(sys.modules.get(module), qualified_name) if has_import and not cells else None
    )
    is_alike = type(function) is types.FunctionType and function.__globals__ is variables
    if is_alike and not function.__closure__ and function not in imports.claimed:
        function.__code__, function.__defaults__, function.__kwdefaults__ = code, None, None
    else:
        function = types.FunctionType(code, variables, name, None, cells)
    variables.setdefault("__builtins__", builtins)  # C code imports through it
    function.__qualname__, function.__module__, function.__doc__ = qualified_name, module, doc
    if annotations:
        function.__annotations__ = annotations
    if has_import:
        imports.claimed.add(function)
    return function


class _Class(Kind):
    is_holder = True
    skeleton = staticmethod(classes.skeleton)
    contents = staticmethod(classes.contents)
    assign = staticmethod(classes.assign)

    def stamp(self, obj: Any) -> object:
        return obj.__bases__

    def module_name(self, obj: Any) -> str | None:
        return str(obj.__module__)

    def sizes(self, obj: Any) -> list[Callable[[], Any]]:
        return [*super().sizes(obj), abc.get_cache_token]  # it counts the calls of `register`


class _EnumMember(Kind):
    """A member of an enum."""

    is_holder = True

    def skeleton(self, obj: Any) -> Skeleton:
        is_listed = obj._name_ in type(obj).__members__
        return (getattr, (type(obj), obj._name_)) if is_listed else (type(obj), (obj._value_,))

    def contents(self, obj: Any) -> dict[str, Any]:
        return {name: it for name, it in vars(obj).items() if name[0] != "_" or name[-1] != "_"}


class _Compiled(Kind):
    is_holder = has_cache = True

    def skeleton(self, obj: Any) -> Skeleton:
        cache = getattr(obj, "_cache", None) or obj.cache
        return _compiled, (*libraries.compiled(obj)[1], cache.cache_path is not None)

    def contents(self, obj: Any) -> dict[str, Any]:
        return caches.Tracker.of(obj).before_call()

    def assign(self, obj: Any, name: str, value: Any) -> None:
        if vars(obj).setdefault(name, value) != value:
            vars(obj)[name] = value
            obj.recompile()


def _compiled(rebuild: Any, _: object, state: dict[str, Any], uses_disk: bool) -> Any:
    """Compile any fixed signatures only once the cache on the disk is in use."""
    signatures, may_compile = state.get("sigs", ()), state.get("can_compile", True)
    function = rebuild(**(state | {"sigs": (), "can_compile": True} if "sigs" in state else state))
    if uses_disk:
        with contextlib.suppress(RuntimeError):  # this host lacks the source file
            function.enable_caching()
    for signature in signatures:
        function.compile(signature)
    if not may_compile:
        function.disable_compile()
    return function


class _Cached(_Compiled):
    def skeleton(self, obj: Any) -> Skeleton:
        names = {it: vars(obj)[it] for it in ("__name__", "__qualname__", "__doc__") if it in vars(obj)}
        return caches.cached, (obj.cache_parameters(), names)

    def assign(self, obj: Any, name: str, value: Any) -> None:
        if name == "clears" and vars(obj).get(name, value) != value:
            obj.cache_clear()
        if name == "function":
            obj.function[0] = obj.__wrapped__ = value
        else:
            setattr(obj, name, value)


#: An object that the program may change.  The ranks compare it with a snapshot, unless it is `CHANGEABLE`.
COPY, CHANGEABLE = Kind(), Kind()
FIXED, ARRAY, CODE, LIBRARY_NAMESPACE = Kind(), _Array(), _Code(), _LibraryNamespace()
NAMESPACE, MODULE, CELL = _Namespace(), _Module(), _Cell()
FUNCTION, CLASS, ENUM_MEMBER = _Function(), _Class(), _EnumMember()
COMPILED, CACHED = _Compiled(), _Cached()
#: Messages name a kind by its position.
ALL = (
    COPY, CHANGEABLE, FIXED, ARRAY, CODE, LIBRARY_NAMESPACE, NAMESPACE, MODULE, CELL, FUNCTION, CLASS,
    ENUM_MEMBER, COMPILED, CACHED,
)  # fmt: skip


def _unless_imported(kind: Kind, definition: Any) -> Kind | None:
    is_imported = not program.is_own(program.module_of(definition)) and program.has_name(definition)
    return None if is_imported else kind


def _kind_of_class(cls: type) -> Kind | None:
    is_native = not program.is_python_class(cls)
    return None if is_native or type(cls) in copyreg.dispatch_table else _unless_imported(CLASS, cls)


def of_globals(variables: dict[str, Any]) -> Kind:
    """Return the kind of a dict with global variables."""
    return NAMESPACE if program.is_own(program.owner_of(variables)) else LIBRARY_NAMESPACE


def _kind_of_array(array: Any) -> Kind | None:
    is_plain = type(array).__module__.partition(".")[0] in ("numpy", "dsm") and not hasattr(array, "mask")
    return ARRAY if is_plain and array.size and (is_shared(array) or mapped.locate(array)) else None


_TESTS: dict[str, Callable[[Any], Kind | None]] = {
    "builtins.function": lambda it: (
        None if libraries.is_single_dispatch(it) else _unless_imported(FUNCTION, it)
    ),
    "builtins.type": _kind_of_class,
    "builtins.module": lambda it: MODULE if program.is_own(it) else None,
    "builtins.cell": lambda _: CELL,
    "builtins.code": lambda _: CODE,
    "contextlib.ContextDecorator": lambda it: None if program.is_own_class(type(it)) else CHANGEABLE,
    "enum.Enum": lambda it: _kind_of_class(type(it)) and ENUM_MEMBER,
    "functools._lru_cache_wrapper": lambda it: _unless_imported(CACHED, it),
    "numpy.ndarray": _kind_of_array,
    "numba.Dispatcher": lambda it: _unless_imported(COMPILED, it),
    "numba.UFuncDispatcher": lambda _: COMPILED,
    "numba.ReduceMixin": lambda it: _unless_imported(FIXED, it),
    "dsm.Node": lambda _: FIXED,
    "dsm.SyncHandle": lambda _: FIXED,
}
_test_for = functools.lru_cache(4096)(functools.partial(libraries.row_for, _TESTS))


def kind_of(obj: Any) -> Kind | None:
    """Return the kind of an object that has its own entry wherever it appears; None for any other."""
    cls: type = type(obj)
    if cls is str or cls is bytes:
        return FIXED if len(obj) >= LARGE_BYTES else None
    if cls is dict:
        return of_globals(obj) if "__builtins__" in obj and program.owner_of(obj) else None
    test = _test_for(cls)
    return test(obj) if test else None
