#include "go_asm.h"
#include "textflag.h"

// func sumFour(first *byte, stride int) (a, b, c, d uint32)
TEXT ·sumFour(SB), NOSPLIT, $0-32
	MOVQ first+0(FP), SI
	MOVQ stride+8(FP), R8
	LEAQ (SI)(R8*2), DI            // the third sector
	LEAQ const_sectorBytes(SI), R9 // the end of the first

	// A CRC-32C starts with all bits set, and is inverted at the end.
	MOVL $-1, AX
	MOVL $-1, BX
	MOVL $-1, CX
	MOVL $-1, DX

loop:
	CRC32Q (SI), AX
	CRC32Q (SI)(R8*1), BX
	CRC32Q (DI), CX
	CRC32Q (DI)(R8*1), DX
	ADDQ   $8, SI
	ADDQ   $8, DI
	CMPQ   SI, R9
	JNE    loop

	NOTL AX
	NOTL BX
	NOTL CX
	NOTL DX
	MOVL AX, a+16(FP)
	MOVL BX, b+20(FP)
	MOVL CX, c+24(FP)
	MOVL DX, d+28(FP)
	RET
