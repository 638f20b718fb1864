"""Rebuilds a class of the program on another rank.

A rank reuses the class from its own import of the module if that has the same bases, slots and members.
Otherwise it creates an empty one, without running the program's hooks, which have done their work on rank 0.
"""

import abc
import contextlib
import enum
import types
from typing import Any

from dsm.errors import UsageError
from dsm.worker.loops.process import imports, program
from dsm.worker.loops.process.program import UNBOUND

_FUNCTIONS = (types.FunctionType, classmethod, staticmethod, property)
_GENERATED = (types.MemberDescriptorType, types.GetSetDescriptorType)
_IN_SKELETON = ("__module__", "__slots__", "__orig_bases__")
_INTERNAL = {*_IN_SKELETON, "_abc_impl", "__slotnames__", "__annotate_func__", "__annotations_cache__"}
#: For each module, the id of rank 0's ``__spec__`` when its first class arrived.  Reloading replaces that.
_versions: dict[str, int] = {}
_REGISTERED = "a registered subclass at "


def skeleton(obj: Any) -> tuple[Any, tuple[Any, ...]]:
    """See `Kind.skeleton`."""
    given = {name: vars(obj)[name] for name in _IN_SKELETON if name in vars(obj)}
    members = None
    if isinstance(obj, enum.EnumType):
        listed: dict[str, Any] = dict(obj.__members__)
        members = {name: (it._value_, _mixed_in(it)) for name, it in listed.items()}
    imported, module = None, program.module_of(obj)
    if program.has_import(obj):
        imported = imports.origin(module), id(vars(module).get("__spec__")), list(vars(obj))
    return _class, (type(obj), obj.__name__, obj.__qualname__, obj.__bases__, given, members, imported)


def contents(obj: Any) -> dict[str, Any]:
    """Return the attributes that the other ranks do not get with the skeleton."""
    found = {
        name: value
        for name, value in vars(obj).items()
        if name not in _INTERNAL and not isinstance(value, _GENERATED)
    }
    if isinstance(obj, enum.EnumType):
        for name in (*obj.__members__, "__new__", "__new_member__"):
            found.pop(name, None)
        return {name: it for name, it in found.items() if name[0] != "_" or name[-1] != "_" or _is_code(it)}
    if "_abc_impl" in vars(obj):
        registered: list[Any] = [each() for each in vars(abc)["_get_dump"](obj)[0]]
        found |= {f"{_REGISTERED}{id(each)}": each for each in registered}
    if program.has_import(obj) and not _is_plain(type(obj)):  # the metaclass has done the rest at the import
        return {name: it for name, it in found.items() if _is_code(it) or (name[0] != "_" and _is_data(it))}
    if "__annotate_func__" in vars(obj):
        with contextlib.suppress(NameError):
            found["__annotations__"] = obj.__annotations__
    return found


def assign(obj: Any, name: str, value: Any) -> None:
    """See `Kind.assign`."""
    metaclass = _library_metaclass(type(obj))
    if name.startswith(_REGISTERED):
        if value is not UNBOUND:
            obj.register(value)
    elif value is not UNBOUND:
        metaclass.__setattr__(obj, name, value)
    elif name in vars(obj):
        metaclass.__delattr__(obj, name)


def _is_code(value: Any) -> bool:
    return issubclass(type(value), _FUNCTIONS)


def _is_data(value: Any) -> bool:
    return type(value).__module__ in ("builtins", "numpy")


def _is_plain(metaclass: type) -> bool:
    """Return whether a class is fully described by its attributes."""
    return _library_metaclass(metaclass).__module__ in ("builtins", "abc", "typing", "enum")


def _mixed_in(member: Any) -> tuple[Any, ...]:
    """Return the arguments for a member's data type, as in an `enum.IntEnum`."""
    return tuple(member.__getnewargs__()) if hasattr(member, "__getnewargs__") else ()


def _library_metaclass(metaclass: type) -> Any:
    """The program's own metaclass has done its work on rank 0."""
    return next(each for each in metaclass.__mro__ if not program.is_own_class(each))


def _class(
    metaclass: Any, name: str, qualified_name: str, bases: tuple[type, ...], given: dict[str, Any],
    members: dict[str, Any] | None, imported: Any,
) -> Any:  # fmt: skip
    cls: Any = None
    if imported:
        origin, version, names = imported
        cls = program.find(imports.own_module(*origin), qualified_name)
        if _versions.setdefault(origin[0], version) != version and not _is_plain(metaclass):
            raise UsageError(
                f"{origin[0]!r} was reloaded, and a library has made this class. Start a new job"
            )
    is_alike = type(cls) is metaclass and cls.__bases__ == bases and cls not in imports.claimed
    if is_alike and members is not None:
        is_alike = {name: it._value_ for name, it in cls.__members__.items()} == {
            name: value for name, (value, _) in members.items()
        }
    if not is_alike or vars(cls).get("__slots__") != given.get("__slots__"):
        cls = _new_class(metaclass, name, bases, given | {"__qualname__": qualified_name}, members)
    else:
        for deleted in contents(cls).keys() - set(names):
            assign(cls, deleted, UNBOUND)
    imports.claimed.add(cls)
    return cls


def _new_class(
    metaclass: Any, name: str, bases: tuple[type, ...], given: dict[str, Any], members: Any
) -> Any:
    maker = _library_metaclass(metaclass)
    body = maker.__prepare__(name, bases)
    if members:
        data_type = getattr(bases[-1], "_member_type_", object) if len(bases) == 1 else bases[0]

        def create(cls: Any, value: Any, args: tuple[Any, ...]) -> Any:
            member = data_type.__new__(cls, *args)
            member._value_ = value
            return member

        given = given | {"__new__": create, "__init__": lambda *_: None} | members
    for key, value in given.items():
        body[key] = value
    with contextlib.ExitStack() as undo:
        for base in filter(program.is_own_class, {it for each in bases for it in each.__mro__}):
            if hook := vars(base).get("__init_subclass__"):  # it has run on rank 0
                type.__delattr__(base, "__init_subclass__")
                undo.callback(type.__setattr__, base, "__init_subclass__", hook)
        cls = maker.__new__(metaclass, name, bases, body)
    maker.__init__(cls, name, bases, body)
    return cls
