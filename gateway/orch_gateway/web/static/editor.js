// A stack's file.
export const StackFile = () => null;
export const StackChanges = () => null;
